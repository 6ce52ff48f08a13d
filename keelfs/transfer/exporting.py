"""Writes the files of a tree as plain objects.

An object appears only when it is complete, with the file's mtime and a receipt in its metadata. So a later run skips it
(sameness.py). An object that a volume may refer to is never replaced or deleted. Whatever cannot become an object is a failure.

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
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Final

from keelfs.base.buffers import Buffer
from keelfs.base.errors import FsError
from keelfs.base.tasks import on_own_stack
from keelfs.base.workers import Workers
from keelfs.client.attr import Attr
from keelfs.client.snapshot_diff import DiffEntry
from keelfs.core.inode.inode_flags import JUNCTION
from keelfs.core.snapshots.namespace import is_live
from keelfs.objects.foreign.bucket import ForeignBucket, ForeignObject
from keelfs.objects.foreign.sources import Sources
from keelfs.objects.object_store import ObjectMissing, ObjectStoreError
from keelfs.transfer import uploads
from keelfs.transfer.keys import is_of_a_store, key_of, path_text
from keelfs.transfer.parallel import Start, run_to_completion, tasks
from keelfs.transfer.report import Outcome, Skipped, TransferOptions, TransferReport, TransferResult
from keelfs.transfer.sameness import Sameness, etag_of_parts, md5_of
from keelfs.transfer.tree import Contents, TransferTree, mtime_of

_LARGE_AT_ONCE: Final = 2
_PARTS_AT_ONCE: Final = 8  # per large file; these parts are held in memory
_KINDS: Final = {
    stat.S_IFCHR: "a device",
    stat.S_IFBLK: "a device",
    stat.S_IFIFO: "a named pipe",
    stat.S_IFSOCK: "a socket",
}


class Export:
    """One run of `keelfs export`. `own_prefixes` are the prefixes of the volume's own objects in the bucket."""

    def __init__(
        self,
        bucket: ForeignBucket,
        tree: TransferTree,
        sameness: Sameness,
        sources: Sources,
        own_prefixes: tuple[str, ...],
        threads: Workers,
        options: TransferOptions,
        report: TransferReport,
    ) -> None:
        self._bucket = bucket
        self._tree = tree
        self._sameness = sameness
        self._sources = sources
        self._own_prefixes = own_prefixes
        self._threads = threads
        self._options = options
        self._report = report
        self._large_file_slots = asyncio.Semaphore(_LARGE_AT_ONCE)
        self._was_empty = False
        self._top = b""
        self._changed: set[tuple[bytes, ...]] | None = None  # with --since

    async def run(self, top: bytes) -> None:
        """Export the file or directory with this path. Raises ObjectStoreError if the listing fails, FsError for the path."""
        self._top, attr = top, await self._tree.top(top)
        self._was_empty = not await self._threads.run(any, self._bucket.pages())
        if self._options.changes is not None:
            if is_live(attr.ino):
                raise FsError(errno.EINVAL, "it is a directory with the name of a snapshot; use PATH/.snapshots/NAME")
            await self._take_changes(self._options.changes)
        async with tasks(asyncio.Semaphore(self._options.jobs)) as start:
            if stat.S_ISDIR(attr.fields.mode):
                await self._directory(attr, (), start)
            else:
                await self._entry(attr, (posixpath.basename(top),), start)

    async def _take_changes(self, changes: Sequence[DiffEntry]) -> None:
        """Note the changed paths, and delete what is gone.

        Deletions come first, because some stores refuse the key `a/b` while they have `a`.
        """
        paths = [(tuple(os.fsencode(entry.path).split(b"/")), entry) for entry in changes]
        self._changed = {names for names, entry in paths if entry.change != "removed"}
        still_exists = {(names, entry.is_dir): entry.change != "removed" for names, entry in paths}  # the last change counts
        async with tasks(asyncio.Semaphore(self._options.jobs)) as start:
            for (names, is_dir), exists in still_exists.items():
                if self._options.delete and not exists and self._owns(names):
                    await start(partial(self._delete, (*names, b"") if is_dir else names))

    async def _delete(self, names: tuple[bytes, ...]) -> None:
        with self._report.attempt(path := path_text(names)):
            key = key_of(self._bucket.place.prefix, names)
            if not names[-1] and await self._head(key) is None:  # only an empty directory has an object
                return
            if key.startswith(self._own_prefixes) or self._may_be_read(key):
                raise Skipped(f"{self._bucket.name(key)} is not deleted, because a volume may need it")
            if not self._options.dry_run:
                await self._threads.run(uploads.delete, self._bucket, key)
            self._report.add(TransferResult(Outcome.DELETED, path))

    def _may_be_read(self, key: str) -> bool:
        return is_of_a_store(key) or self._sources.covering(self._bucket.place.bucket, key) is not None

    async def _directory(self, directory: Attr, names: tuple[bytes, ...], start: Start) -> None:
        if directory.inode_flags & JUNCTION:
            if self._owns(names):
                raise Skipped("a junction, which an export does not cross; export the attached volume with its own URL")
            return
        is_empty = True
        async with contextlib.aclosing(self._tree.entries(directory)) as entries:
            async for name, attr in entries:
                is_empty = False
                await self._entry(attr, (*names, name), start)
        if is_empty and names and self._owns(names) and (self._changed is None or names in self._changed):
            await start(partial(self._empty_directory, directory, (*names, b"")))

    async def _empty_directory(self, directory: Attr, names: tuple[bytes, ...]) -> None:
        """Write an empty object whose key ends with a slash, which is how the clouds' consoles and imports know a folder."""
        with self._report.attempt(path := path_text(names)):
            self._require_foreign(key := key_of(self._bucket.place.prefix, names))
            exists = await self._head(key) is not None
            if not exists and not self._options.dry_run:
                await self._threads.run(uploads.put, self._bucket, key, [], mtime_of(directory))
            self._report.add(TransferResult(Outcome.UNCHANGED if exists else Outcome.COPIED, path))

    async def _entry(self, attr: Attr, names: tuple[bytes, ...], start: Start) -> None:
        kind, path = stat.S_IFMT(attr.fields.mode), path_text(names)
        if kind != stat.S_IFDIR and not self._owns(names):
            return
        # The list of changes does not show that the target of a symbolic link has changed, so every link is checked.
        if kind == stat.S_IFREG and self._changed is not None and names not in self._changed:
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

    def _require_foreign(self, key: str) -> None:
        if key.startswith(self._own_prefixes):
            raise Skipped(f"{self._bucket.name(key)} is among the volume's own objects; choose another prefix")

    async def _head(self, key: str) -> ForeignObject | None:
        with contextlib.suppress(ObjectMissing):
            return None if self._was_empty else await self._threads.run(self._bucket.head, key)
        return None

    async def _is_up_to_date(self, attr: Attr, key: str) -> bool:
        """Whether the object is up to date. Raises Skipped if it must not be written."""
        self._require_foreign(key)
        if (existing := await self._head(key)) is None:
            return False
        name, may_replace = self._bucket.name(key), self._options.overwrite and not self._may_be_read(key)
        if existing.size == attr.fields.size:
            if self._sameness.was_exported(attr, existing) or await self._sameness.was_imported(attr, existing):
                return True
            # Replacing an outdated receipt costs one upload, whereas the comparison would be repeated in every run.
            renews = may_replace and self._sameness.is_outdated(attr, existing)
            if not renews and await self._sameness.compare(attr, existing, may_replace=may_replace):
                return True
        if self._may_be_read(key):
            raise Skipped(
                f"{name} is not replaced, because a volume may need it; choose a prefix outside all stores and sources"
            )
        if not may_replace:
            raise Skipped(f"{name} exists with other contents; --overwrite replaces it")
        return False

    async def _upload(self, ino: int, key: str) -> int:
        """Upload a file, and return its size."""
        with await self._tree.open(ino) as file:
            attr = await self._tree.attributes(file)
            contents, size, mtime_ns = Contents(self._tree, file, attr), attr.fields.size, mtime_of(attr)
            if size <= uploads.PART_BYTES:
                data = await contents.read(0, size)
                receipt = self._sameness.export_receipt(attr, mtime_ns, (await self._threads.run(md5_of, data)).hex())
                await self._threads.run(uploads.put, self._bucket, key, data, mtime_ns, receipt)
                self._report.advance(size)
            else:
                async with self._large_file_slots:
                    await self._upload_in_parts(key, contents, mtime_ns)
        return size

    async def _foresee_etag(self, contents: Contents) -> str:
        """The ETag of a multipart upload, or nothing. Reading the file once more now spares every later run the comparison."""
        if not uploads.gets_md5_etag(self._bucket):
            return ""
        digests: dict[int, bytes] = {}

        async def digest(number: int, data: list[Buffer]) -> None:
            digests[number] = await self._threads.run(md5_of, data)

        await _for_each_part(contents, digest)
        return etag_of_parts([digests[number] for number in sorted(digests)])

    async def _upload_in_parts(self, key: str, contents: Contents, mtime_ns: int) -> None:
        receipt = self._sameness.export_receipt(contents.attr, mtime_ns, await self._foresee_etag(contents))
        parts: dict[int, str] = {}

        async def add(number: int, data: list[Buffer]) -> None:
            parts[number] = await run_to_completion(
                self._threads.run(upload.add, number, data)
            )  # so that no part is still uploading when the upload is aborted
            self._report.advance(sum(map(len, data)))

        beginning = self._threads.run(uploads.begin, self._bucket, key, mtime_ns, receipt)
        try:
            upload = await run_to_completion(beginning)
            await _for_each_part(contents, add)
            await run_to_completion(self._threads.run(upload.finish, [parts[number] for number in sorted(parts)]))
        except BaseException:
            with contextlib.suppress(ObjectStoreError):  # if this fails, the next export of the key aborts the upload
                await run_to_completion(self._threads.run((await beginning).abort))
            raise


async def _for_each_part(contents: Contents, work: Callable[[int, list[Buffer]], Coroutine[Any, Any, None]]) -> None:
    """Read a file's parts in order, and work on several at once. They are numbered from 1."""
    size = contents.attr.fields.size
    part_bytes = uploads.part_bytes(size)
    async with tasks(asyncio.Semaphore(_PARTS_AT_ONCE)) as start:
        for number, offset in enumerate(range(0, size, part_bytes), 1):
            await start(partial(work, number, await contents.read(offset, part_bytes)))
