"""Writes the files of a tree as plain objects.

An object appears only when it is complete, with the file's mtime in its metadata. So a later run skips objects whose size and
mtime match their files. An object that a volume may refer to is never replaced or deleted.

With `--part`, every process lists all directories. Each hard link becomes a separate object, and is assigned to a part
separately.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import posixpath
import stat
from collections.abc import Sequence
from functools import partial
from typing import Final

from keelfs.api.file_handle import PIECE_BYTES, FileHandle
from keelfs.base.buffers import Buffer
from keelfs.base.errors import FsError
from keelfs.base.tasks import on_own_stack
from keelfs.base.workers import Workers
from keelfs.client.attr import Attr
from keelfs.client.snapshot_diff import DiffEntry
from keelfs.core.snapshots.namespace import is_live
from keelfs.objects.foreign.bucket import ForeignBucket
from keelfs.objects.foreign.sources import Sources, is_of_keelfs
from keelfs.objects.object_store import ObjectMissing, ObjectStoreError
from keelfs.transfer import uploads
from keelfs.transfer.keys import key_of, path_text
from keelfs.transfer.parallel import Start, run_to_completion, tasks
from keelfs.transfer.report import Outcome, Skipped, TransferOptions, TransferReport, TransferResult
from keelfs.transfer.tree import TransferTree, mtime_of

_LARGE_AT_ONCE: Final = 2
_PARTS_AT_ONCE: Final = 8  # per large file; these parts are held in memory
_KINDS: Final = {
    stat.S_IFCHR: "a device",
    stat.S_IFBLK: "a device",
    stat.S_IFIFO: "a named pipe",
    stat.S_IFSOCK: "a socket",
}


class _Contents:
    """Reads an open file, and fails if it changes meanwhile. `attr` must have been fetched after the open."""

    def __init__(self, tree: TransferTree, file: FileHandle, attr: Attr, report: TransferReport) -> None:
        self._tree = tree
        self._file = file
        self._fields = attr.fields
        self._report = report

    async def read(self, offset: int, length: int) -> list[Buffer]:
        """Read a range as views of the client's buffers: joining them would copy every byte."""
        end, pieces = min(offset + length, self._fields.size), list[Buffer]()
        for position in range(offset, end, PIECE_BYTES):
            pieces += await self._file.read_once(position, min(PIECE_BYTES, end - position))
        current = (await self._tree.attributes(self._file)).fields
        if sum(map(len, pieces)) != end - offset or current.data_version != self._fields.data_version:
            raise Skipped("the file changed during the export")
        self._report.advance(end - offset)
        return pieces


class Export:
    """One run of `keelfs export`. `own_prefixes` are the prefixes of the volume's own objects in the bucket."""

    def __init__(
        self,
        bucket: ForeignBucket,
        tree: TransferTree,
        sources: Sources,
        own_prefixes: tuple[str, ...],
        threads: Workers,
        options: TransferOptions,
        report: TransferReport,
    ) -> None:
        self._bucket = bucket
        self._tree = tree
        self._sources = sources
        self._own_prefixes = own_prefixes
        self._threads = threads
        self._options = options
        self._report = report
        self._large_file_slots = asyncio.Semaphore(_LARGE_AT_ONCE)
        self._was_empty = False
        self._top = b""

    async def run(self, top: bytes) -> None:
        """Export the file or directory with this path. Raises ObjectStoreError if the listing fails, FsError for the path."""
        self._top, attr = top, await self._tree.top(top)
        self._was_empty = not await self._threads.run(any, self._bucket.pages())
        if self._options.changes is not None:
            if is_live(attr.ino):
                raise FsError(errno.EINVAL, "it is a directory with the name of a snapshot; use PATH/.snapshots/NAME")
            await self._changes(self._options.changes)
            return
        async with tasks(asyncio.Semaphore(self._options.jobs)) as start:
            if stat.S_ISDIR(attr.fields.mode):
                await self._directory(attr, (), start)
            else:
                await self._entry(attr, (posixpath.basename(top),), start)

    async def _changes(self, changes: Sequence[DiffEntry]) -> None:
        """Export a list of changes. Deletions come first, because some stores refuse the key `a/b` while they have `a`."""
        files = [(tuple(os.fsencode(entry.path).split(b"/")), entry.change) for entry in changes if not entry.is_dir]
        still_exists = {names: change != "removed" for names, change in files if self._owns(names)}  # the last change counts
        async with tasks(asyncio.Semaphore(self._options.jobs)) as start:
            for names, exists in still_exists.items():
                if self._options.delete and not exists:
                    await start(partial(self._delete, names))
        async with tasks(asyncio.Semaphore(self._options.jobs)) as start:
            for names in filter(still_exists.get, still_exists):
                with self._report.attempt(path_text(names)):
                    parent = await self._tree.top_directory(b"/".join((self._top, *names[:-1])), make=False)
                    if not parent or (attr := await self._tree.find(parent, names[-1])) is None:
                        raise Skipped("the snapshot was deleted during the export")
                    await self._entry(attr, names, start)

    async def _delete(self, names: tuple[bytes, ...]) -> None:
        with self._report.attempt(path := path_text(names)):
            key = key_of(self._bucket.place.prefix, names)
            if key.startswith(self._own_prefixes) or self._may_be_read(key):
                raise Skipped(f"{self._bucket.name(key)} is not deleted, because files may be read from it")
            if not self._options.dry_run:
                await self._threads.run(uploads.delete, self._bucket, key)
            self._report.add(TransferResult(Outcome.DELETED, path))

    def _may_be_read(self, key: str) -> bool:
        return is_of_keelfs(key) or self._sources.covering(self._bucket.place.bucket, key) is not None

    async def _directory(self, directory: Attr, names: tuple[bytes, ...], start: Start) -> None:
        is_empty = True
        async with contextlib.aclosing(self._tree.entries(directory)) as entries:
            async for name, attr in entries:
                is_empty = False
                await self._entry(attr, (*names, name), start)
        if is_empty and names and self._owns(names):
            self._report.add(TransferResult(Outcome.LEFT_OUT, path_text(names), 0, "an empty directory"))

    async def _entry(self, attr: Attr, names: tuple[bytes, ...], start: Start) -> None:
        kind, path = stat.S_IFMT(attr.fields.mode), path_text(names)
        if kind != stat.S_IFDIR and not self._owns(names):
            return
        with self._report.attempt(path):
            if kind in _KINDS:
                raise Skipped(f"{_KINDS[kind]} cannot become an object")
            key = key_of(self._bucket.place.prefix, names)
            if kind == stat.S_IFLNK:
                attr = await self._tree.resolve_link(self._top, names)
            if kind == stat.S_IFDIR:
                await on_own_stack(self._directory(attr, names, start))
            else:
                await start(partial(self._attempt, attr, key, path))

    def _owns(self, names: tuple[bytes, ...]) -> bool:
        return self._options.part.owns(b"/".join(names))

    async def _attempt(self, attr: Attr, key: str, path: str) -> None:
        with self._report.attempt(path, attr.fields.size):
            if await self._is_up_to_date(attr, key):
                self._report.add(TransferResult(Outcome.UNCHANGED, path, attr.fields.size))
                return
            size = attr.fields.size if self._options.dry_run else await self._upload(attr.ino, key)
            self._report.add(TransferResult(Outcome.COPIED, path, size))

    async def _is_up_to_date(self, attr: Attr, key: str) -> bool:
        """Whether the object is up to date. Raises Skipped if it must not be written."""
        name = self._bucket.name(key)
        if key.startswith(self._own_prefixes):
            raise Skipped(f"{name} is among the volume's own objects; choose another prefix")
        if self._was_empty:
            return False
        try:
            existing = await self._threads.run(self._bucket.head, key)
        except ObjectMissing:
            return False
        if (existing.size, existing.mtime_ns) == (attr.fields.size, mtime_of(attr)):
            return True
        if self._may_be_read(key):
            raise Skipped(f"{name} is not replaced, because files may be read from it; choose a prefix outside the sources")
        if not self._options.overwrite:
            raise Skipped(f"{name} exists with another size or time; --overwrite replaces it")
        return False

    async def _upload(self, ino: int, key: str) -> int:
        """Upload a file, and return its size."""
        with await self._tree.open(ino) as file:
            attr = await self._tree.attributes(file)
            contents = _Contents(self._tree, file, attr, self._report)
            size = attr.fields.size
            if size <= uploads.PART_BYTES:
                await self._threads.run(uploads.put, self._bucket, key, await contents.read(0, size), mtime_of(attr))
            else:
                async with self._large_file_slots:
                    await self._upload_in_parts(key, contents, size, mtime_of(attr))
        return size

    async def _upload_in_parts(self, key: str, contents: _Contents, size: int, mtime_ns: int) -> None:
        part_bytes = max(uploads.PART_BYTES, -(-size // uploads.PARTS_MAX))
        receipts: dict[int, str] = {}

        async def add(number: int, data: list[Buffer]) -> None:
            receipts[number] = await run_to_completion(
                self._threads.run(upload.add, number, data)
            )  # so that no part is still uploading when the upload is aborted

        beginning = self._threads.run(uploads.begin, self._bucket, key, mtime_ns)
        try:
            upload = await run_to_completion(beginning)
            async with tasks(asyncio.Semaphore(_PARTS_AT_ONCE)) as start:
                for number, offset in enumerate(range(0, size, part_bytes), 1):
                    await start(partial(add, number, await contents.read(offset, part_bytes)))
            await run_to_completion(self._threads.run(upload.finish, [receipts[number] for number in sorted(receipts)]))
        except BaseException:
            with contextlib.suppress(ObjectStoreError):  # if this fails, the next export of the key aborts the upload
                await run_to_completion(self._threads.run((await beginning).abort))
            raise
