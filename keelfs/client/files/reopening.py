"""Opens files at the server again after their session has ended, or after the journal has set them aside.

Their written data is committed if that is still safe. Otherwise it is set aside (set_aside.py), and the file shows the volume's
version from then on.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from keelfs.base.errors import FsError
from keelfs.client.attr import Attr, version_of
from keelfs.client.files.file_io import FileIo
from keelfs.client.files.metadata_cache import MetadataCache
from keelfs.client.files.open_files import OpenFile
from keelfs.protos import meta_pb2 as pb

if TYPE_CHECKING:
    from keelfs.client.files.set_aside import SetAsideFiles


class Reopening:
    def __init__(self, cache: MetadataCache, io: FileIo) -> None:
        self.aside_files: SetAsideFiles | None = None  # without one, written data that cannot be committed is discarded
        self._cache = cache
        self._io = io
        self._meta = cache.meta
        self._attrs = cache.attrs
        self._files = cache.files
        self._handles = cache.handles

    def session_ended(self, *, wakes: bool) -> None:
        """The server no longer holds any file open for us: reopen the files that are open here. Unstored writes are committed
        if nobody else has written the file. They are set aside if their session or their lock is gone."""
        unlocked = {handle.file for handle in self._handles.files.values() if handle.fenced}
        conditions = {}
        for file in self._files.values():
            file.holds, file.stale = 0, True
            file.opens += 1
            why = ""
            if file.dirty and file.data.written_ns:
                conditions[file.ino] = 0 if file in unlocked else file.data.version
                if not wakes or file in unlocked or self.aside_files is None:
                    why = "its lock was lost with the session" if wakes else "the session has ended"
                    self.forsake(file)
            self._cache.run_in_background(self._revive(file, why), f"opening inode {file.ino} again")
        if wakes and self.aside_files is not None:
            self.aside_files.meta.make_conditional(conditions)

    def rescue(self, file: OpenFile) -> None:
        """Commit data that was written before the session expired, or set it aside. Another process has woken the session."""
        file.opens += 1
        self._cache.run_in_background(self._revive(file, ""), f"opening inode {file.ino} again")

    def written(self) -> list[OpenFile]:
        """The files with written data that is yet to be committed."""
        return [file for file in self._files.values() if file.dirty and not file.gone]

    def suspend(self, ino: int) -> OpenFile | None:
        """If the file is open, keep its written data from being committed or discarded until `resume`."""
        file = self._files.get(ino)
        if file is not None:
            file.opens += 1
            file.suspended = True
            self.forsake(file, fences=True)
        return file

    def resume(self, file: OpenFile) -> None:
        """The file was set aside: show the volume's version of it."""
        self._cache.run_in_background(self._revive(file, "", resumes=True), f"opening inode {file.ino} again")

    def forsake(self, file: OpenFile, *, fences: bool = False) -> None:
        """Never commit the file's written data: a running flush would overwrite newer writes of other mounts. `fences`: its
        open handles take no more writes either."""
        file.losses += 1
        file.killing = False
        file.data.forsake()
        for fh in [fh for fh, handle in self._handles.files.items() if handle.file is file] if fences else ():
            self._io.fence(fh)

    async def _revive(self, file: OpenFile, why: str, *, resumes: bool = False) -> None:
        """Open the file at the server again, and give up one of its `opens`. `why`: if set, the reason for which its written
        data must be set aside. `resumes`: the journal has done that already."""
        try:
            async with file.exclusive:  # no write may come between the old data and the new attributes
                # Deal with the written data first. The open fails if the file is gone, and the data must be safe by then.
                if resumes or await self._rescue(file, why):
                    # The data is in a copy now. Drop it and distrust the attributes, even if the open below fails.
                    await self._start_over(file, file.attr)
                    file.version, file.suspended, file.stale = 0, False, True
                tick = self._attrs.tick
                response = await self._meta.read(pb.Request(open=pb.Open(ino=file.ino, cred=pb.Cred())))
                file.holds += 1
                attr = self._cache.learn(response.attr, tick)
                # The version goes backwards if the server never got changes that were applied here. `refresh` ignores older
                # attributes, so they must be forced on the file. A suspended file waits for the replay of the journal.
                if not file.suspended and (resumes or why or (version_of(attr) < file.version and not file.dirty)):
                    await self._start_over(file, attr)
        finally:
            self._io.closed(file)

    async def _rescue(self, file: OpenFile, why: str) -> bool:
        """Commit what was written before the session ended, or set it aside. Returns whether the file's data is useless now."""
        if self.aside_files is None:
            return False
        try:
            if file.dirty and not why:
                await self._io.store(file)
        except FsError as error:
            why = error.detail or str(error)
            self.forsake(file, fences=True)
        if why and (drained := self._meta.drained()) is not None:
            await drained  # the journal may have a part of the file, and then makes the copy
        is_useless = bool(why) and not file.suspended
        if is_useless and file.dirty and not file.gone:
            await self.aside_files.keep_unsaved(file, why)
        if not why:  # otherwise a refused commit may still wait for the next stream
            self.aside_files.meta.session.make_unconditional(file.ino)
        return is_useless

    async def _start_over(self, file: OpenFile, attr: Attr) -> None:
        """Discard the file's written data, also in the kernel, and go on from these attributes."""
        self._cache.misplaced(file.ino)
        if (closing := file.data.close()) is not None:
            await closing
        if self.aside_files is not None:
            self.aside_files.meta.session.make_unconditional(file.ino)
        self._cache.misplaced(file.ino)  # reads have filled pages meanwhile
        file.used = self._cache.data.file(attr)
        file.attr, file.version = attr, version_of(attr)
