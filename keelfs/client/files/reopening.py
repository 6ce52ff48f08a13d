"""Reopens files at the server after their session has ended, or after the journal has set them aside.

A file's dirty data is committed if that is still safe. Otherwise the data is set aside (set_aside.py), and programs see the
volume's version of the file from then on.

If a program kept writing after some of its data was lost, the file would have zeros in place of that data. So when a session
ends for good, these writers are *fenced*, which means that their further writes fail:

- all writers, if the cluster has lost changes that this client has seen;
- the writers of a file that is missing in the next session, or older than it was;
- the writers of a file whose data is set aside, unless they append.

Other writers have lost nothing and can continue, for example if the session ended because a token was renewed late.

Each file takes one of three paths: `_commit_and_open`, `_set_aside_and_open` or `_discard_and_open`. All three handle the dirty
data before the open, because the open fails if the file is gone.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TYPE_CHECKING

from keelfs.base.errors import FsError
from keelfs.client.attr import Attr, version_of
from keelfs.client.files.file_table import FileTable
from keelfs.client.files.metadata_cache import MetadataCache
from keelfs.client.files.open_files import OpenFile
from keelfs.protos import meta_pb2 as pb

if TYPE_CHECKING:
    from keelfs.client.files.set_aside import SetAsideFiles


class Reopening:
    def __init__(self, cache: MetadataCache, table: FileTable) -> None:
        self.aside_files: SetAsideFiles | None = None  # if None, dirty data that cannot be committed is discarded
        #: Called with each writer's handle that stays valid in a new session.
        self.on_kept: Callable[[int], None] = lambda fh: None
        self._cache = cache
        self._table = table
        self._meta = cache.meta
        self._attrs = cache.attrs
        self._files = cache.files
        self._handles = cache.handles
        self._suspended: set[OpenFile] = set()  # the files that the journal is setting aside, until it calls `resume`
        cache.meta.events.gone_back.subscribe(self._gone_back)

    def _gone_back(self) -> None:
        for fh, handle in self._handles.files.items():
            if handle.writable:
                self._table.mark_lost(fh)

    def session_ended(self, *, wakes: bool) -> None:
        """Reopen all open files, which the server no longer holds for us. `wakes` is true if the session is only dormant.

        Dirty data is committed if no other mount has written the file. It is set aside if its session or its lock is gone.
        """
        unlocked = {handle.file for handle in self._handles.files.values() if handle.fenced}
        if not wakes:
            self._doubt_writers()
        conditions = {}
        for file in self._files.values():
            file.holds, file.stale = 0, True
            if not wakes:
                file.is_unconfirmed, file.doubted_attr = True, file.attr
            # Keep the file in the table even if the program closes it meanwhile. `_reopening` drops this reference.
            file.opens += 1
            is_written = file.dirty and file.data.written_ns
            if is_written:
                # Make the commit conditional on the file's data version, or it could overwrite what other mounts have written
                # meanwhile. If the lock that protected the data is lost, use version 0, which is always refused.
                conditions[file.ino] = 0 if file in unlocked else file.data.version
            if is_written and (not wakes or file in unlocked or self.aside_files is None):
                self.stop_commits(file)
                reason = "its lock was lost with the session" if wakes else "the session has ended"
                self._start(file, self._set_aside_and_open(file, reason))
            else:
                self._start(file, self._commit_and_open(file, old_attr=None if wakes else file.attr))
        if wakes and self.aside_files is not None:
            self.aside_files.meta.make_conditional(conditions)

    def _doubt_writers(self) -> None:
        """Fence the writers that lose dirty data. For the others, record the version that `_open` will compare."""
        for fh, handle in self._handles.files.items():
            file = handle.file
            loses_data = not handle.is_reader and file.dirty and file.data.written_ns
            if loses_data and (not handle.flags & os.O_APPEND or file.data.has_overwrites):
                self._table.fence(fh)
            elif handle.writable:
                file.doubted_writers = {fh: file.version, **(file.doubted_writers or {})}

    def _check_writers(self, file: OpenFile, version: int) -> None:
        """Fence the writers of an earlier session that have seen a later version than the file has now."""
        doubted, file.doubted_writers = file.doubted_writers or {}, None
        for fh, seen_version in doubted.items():
            if (handle := self._handles.files.get(fh)) is None or handle.fenced:
                continue
            if version < seen_version:
                self._table.mark_lost(fh)
            else:
                self.on_kept(fh)

    def rescue(self, file: OpenFile) -> None:
        """After a takeover, commit or set aside the data that was written before the session expired.

        This is for a session that an earlier worker has already woken.
        """
        file.opens += 1
        self._start(file, self._commit_and_open(file))

    def written(self) -> list[OpenFile]:
        """The files with written data that is yet to be committed."""
        return [file for file in self._files.values() if file.dirty and not file.unlinked]

    def suspend(self, ino: int) -> OpenFile | None:
        """Keep a file's written data from being committed or discarded until `resume`. Returns the file if it is open."""
        file = self._files.get(ino)
        if file is not None:
            file.opens += 1
            self._suspended.add(file)
            self.stop_commits(file, fences=True)
        return file

    def resume(self, file: OpenFile) -> None:
        """Show the volume's version of a file that was set aside."""
        self._start(file, self._discard_and_open(file))

    def stop_commits(self, file: OpenFile, *, fences: bool = False) -> None:
        """Prevent all commits of the file's dirty data, because a running flush would overwrite newer writes of other mounts.

        With `fences`, the file's open handles also refuse further writes.
        """
        file.losses += 1
        file.clears_set_id = False
        file.data.stop_commits()
        if fences:
            for fh in [fh for fh, handle in self._handles.files.items() if handle.file is file]:
                self._table.fence(fh)

    def _start(self, file: OpenFile, work: Awaitable[None]) -> None:
        self._cache.run_in_background(work, f"opening inode {file.ino} again")

    @contextlib.asynccontextmanager
    async def _reopening(self, file: OpenFile) -> AsyncIterator[None]:
        """Block writes until the old data is handled and the new attributes are in place. Then decrement the file's `opens`."""
        try:
            async with file.exclusive:
                yield
        finally:
            self._table.closed(file)

    async def _commit_and_open(self, file: OpenFile, old_attr: Attr | None = None) -> None:
        """Commit what was written before the session ended, and reopen the file. If the server refuses the data, set it aside.

        Pass `old_attr` if the cluster may have returned to an older state. It then reuses version numbers for other contents,
        so all attributes must be compared.
        """
        async with self._reopening(file):
            if self.aside_files is not None:
                try:
                    if file.dirty:
                        await file.store()
                except FsError as error:
                    # Do not call `make_unconditional` here, because a commit may still be queued for the next stream.
                    self.stop_commits(file, fences=True)
                    await self._set_aside(file, error.detail or str(error))
                else:
                    self.aside_files.meta.session.make_unconditional(file.ino)
            attr = await self._open(file)
            # The version goes backwards if the server never got changes that were applied here. `refresh` ignores older
            # attributes, so they must be forced on the file.
            has_diverged = version_of(attr) < file.version or (old_attr is not None and attr.raw != old_attr.raw)
            if has_diverged and not file.dirty:
                await self._show(file, attr)

    async def _set_aside_and_open(self, file: OpenFile, reason: str) -> None:
        """Keep a copy of data that must not be committed, and show the volume's version."""
        async with self._reopening(file):
            await self._set_aside(file, reason)
            await self._show(file, await self._open(file))

    async def _discard_and_open(self, file: OpenFile) -> None:
        """Drop data of which the journal has made a copy, and show the volume's version."""
        async with self._reopening(file):
            await self._discard(file)
            await self._show(file, await self._open(file))

    async def _set_aside(self, file: OpenFile, reason: str) -> None:
        """Save a copy of the dirty data, and then discard the data.

        If the journal holds a part of the file, the journal makes the copy instead.
        """
        if self.aside_files is None:
            return
        if (drained := self._meta.drained()) is not None:
            await drained
        if file not in self._suspended:
            if file.dirty and not file.unlinked:
                await self.aside_files.keep_unsaved(file, reason)
            await self._discard(file)

    async def _discard(self, file: OpenFile) -> None:
        """Drop the dirty data and mark the attributes as stale. This holds even if the following open fails."""
        await self._start_over(file, file.attr)
        file.version, file.stale = 0, True
        self._suspended.discard(file)

    async def _open(self, file: OpenFile) -> Attr:
        tick = self._attrs.tick
        try:
            response = await self._meta.read(
                pb.Request(open=pb.Open(ino=file.ino, cred=pb.Cred(skip_checks=True)), at_once=True)
            )
        except FsError as error:
            if error.errno in (errno.ENOENT, errno.ESTALE):  # the file was deleted, or lost in a rollback
                self._check_writers(file, -1)
            raise
        file.holds += 1
        attr = Attr(response.attr)
        file.is_unconfirmed &= attr.version < max(file.version, file.attr.version)  # then `_show` replaces both
        self._check_writers(file, attr.version)
        return self._cache.learn(response.attr, tick)

    async def _show(self, file: OpenFile, attr: Attr) -> None:
        """Switch the file to the volume's version, unless the journal is still setting the file aside."""
        if file not in self._suspended:
            await self._start_over(file, attr)
            file.is_unconfirmed = False

    async def _start_over(self, file: OpenFile, attr: Attr) -> None:
        """Discard the file's written data, also in the kernel, and continue from these attributes."""
        self._cache.drop_wrong_pages(file.ino)
        if (closing := file.data.close()) is not None:
            await closing
        if self.aside_files is not None:
            self.aside_files.meta.session.make_unconditional(file.ino)
        self._cache.drop_wrong_pages(file.ino)  # again, because reads may have refilled pages meanwhile
        file.loaded_data = self._cache.data.file(attr)
        file.attr, file.version = attr, version_of(attr)
