"""Turns the objects below a prefix into files.

A file gets its name only when it is complete, and has a receipt. So a later run needs no journal to skip it (sameness.py).
Memory holds at most one page of the listing, `jobs` parts of objects, and the files of two packs.

With `--part`, every process reads the whole listing, because its keys can clash with another process's keys. The first process
that needs a directory creates it. Directories take no attributes from objects, so the tree does not depend on which process is
first.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import stat
from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import Final

from keelfs.api.file_handle import FileHandle
from keelfs.base.buffers import Buffer
from keelfs.base.errors import ignoring
from keelfs.base.workers import Workers
from keelfs.client.attr import Attr
from keelfs.objects.foreign.bucket import ForeignBucket, ForeignObject
from keelfs.objects.object_store import ObjectMissing
from keelfs.transfer.in_place import InPlace, Pinned
from keelfs.transfer.keys import Clashes, names_of
from keelfs.transfer.packs import FILES_MAX, Packs
from keelfs.transfer.parallel import Start, run_to_completion, tasks
from keelfs.transfer.report import Outcome, Skipped, TransferOptions, TransferReport, TransferResult
from keelfs.transfer.sameness import ATTRIBUTE, Sameness
from keelfs.transfer.tree import TransferTree

PART_BYTES: Final = 8 << 20
_REPLACED: Final = "the object was replaced during the import; repeat the command"


class Import:
    """One run of `keelfs import`. `own_prefixes` are the prefixes of the volume's own objects in the bucket."""

    def __init__(
        self,
        bucket: ForeignBucket,
        tree: TransferTree,
        sameness: Sameness,
        in_place: InPlace,
        packs: Packs,
        own_prefixes: tuple[str, ...],
        threads: Workers,
        options: TransferOptions,
        report: TransferReport,
    ) -> None:
        self._bucket = bucket
        self._prefix = bucket.place.prefix
        self._tree = tree
        self._sameness = sameness
        self._in_place = in_place
        self._packs = packs
        self._own_prefixes = own_prefixes
        self._threads = threads
        self._options = options
        self._report = report
        self._files = asyncio.Semaphore(options.jobs)  # limits concurrent files, except small ones that go into a pack
        self._parts = asyncio.Semaphore(options.jobs)
        self._ancestors: list[tuple[bytes, int]] = []  # the names and inodes of the directories above the last key

    async def run(self, top: bytes) -> None:
        """Import into the directory with this path. Raises ObjectStoreError if the listing fails, FsError for the path."""
        async with tasks(asyncio.Semaphore(2 * FILES_MAX)) as start:
            with self._packs.expecting(self):
                await self._begin_all(top, start)
                await asyncio.sleep(0)  # the last tasks announce their files

    async def _begin_all(self, top: bytes, start: Start) -> None:
        ino = 0
        clashes = Clashes()
        has_objects = False
        async for foreign in self._listing():
            if not has_objects:
                ino = await self._tree.top_directory(top, make=not self._options.dry_run)
                has_objects = True
            for ready, clash in clashes.add(foreign):
                await self._begin(ready, ino, start, clashes=clash)
            if self._report.stopped:
                return
        for ready, clash in clashes.add(None):
            await self._begin(ready, ino, start, clashes=clash)
        if not has_objects:
            raise Skipped(f"found no objects at {self._bucket.name(self._prefix)}; check the bucket and the prefix")

    async def _listing(self) -> AsyncIterator[ForeignObject]:
        """Yield the objects below the prefix. If there are none, try the prefix as the key of a single object."""
        pages, is_empty = self._bucket.pages(), True
        while (page := await self._threads.run(next, pages, None)) is not None:
            for foreign in page:
                is_empty = False
                yield foreign
        if is_empty and self._prefix:
            key = self._prefix.removesuffix("/")
            try:
                foreign = await self._threads.run(self._bucket.head, key)
            except ObjectMissing:
                return
            self._prefix = key[: key.rfind("/") + 1]
            yield foreign

    async def _begin(self, foreign: ForeignObject, top: int, start: Start, *, clashes: bool) -> None:
        """Create an object's parent directories, and start importing it."""
        name, key = self._bucket.name(foreign.key), foreign.key.removeprefix(self._prefix)
        if not self._options.part.owns(key.encode(errors="surrogatepass")):
            return
        if foreign.key.startswith(self._own_prefixes):
            self._report.add(TransferResult(Outcome.LEFT_OUT, name, foreign.size, "the volume's own object"))
            return
        with self._report.attempt(name, foreign.size):
            # The clouds' web consoles create such empty objects to represent folders.
            if not foreign.size and foreign.key.endswith("/"):
                await self._directory(top, names_of(key[:-1]) if key else [])
                return
            *parents, basename = names_of(key)
            if clashes:
                raise Skipped("the key is also the prefix of other keys, and their directory gets the name")
            await start(partial(self._attempt, foreign, await self._directory(top, parents), basename))

    async def _directory(self, ino: int, names: Sequence[bytes]) -> int:
        """Return the inode of the directory at `names`, creating it if necessary. A dry run returns 0 if it is missing."""
        for depth, name in enumerate(names):
            if depth == len(self._ancestors) or self._ancestors[depth][0] != name:
                del self._ancestors[depth:]
                self._ancestors.append((name, await self._tree.directory(ino, name, make=not self._options.dry_run)))
            ino = self._ancestors[depth][1]
        return ino

    async def _attempt(self, foreign: ForeignObject, parent: int, name: bytes) -> None:
        async with contextlib.AsyncExitStack() as stack:
            if self._packs.takes(foreign.size):
                stack.enter_context(self._packs.expecting(foreign.key))
            else:
                await stack.enter_async_context(self._files)
            if not self._report.stopped:
                with self._report.attempt(self._bucket.name(foreign.key), foreign.size):
                    outcome, reason = await self._import(foreign, parent, name)
                    self._report.add(TransferResult(outcome, self._bucket.name(foreign.key), foreign.size, reason))

    async def _import(self, foreign: ForeignObject, parent: int, name: bytes) -> tuple[Outcome, str]:
        existing = await self._tree.find(parent, name) if parent else None
        if existing is not None:
            if stat.S_ISDIR(existing.fields.mode):
                raise Skipped("a directory has its name")
            if await self._is_same(existing, foreign):
                return Outcome.UNCHANGED, ""
            if not self._options.overwrite:
                raise Skipped("a file with other contents has its name; --overwrite replaces it")
        choice = "--copy was given" if self._options.copy else await self._in_place.decide(foreign)
        if not self._options.dry_run:
            with await self._tree.create_unnamed(parent, 0o666) as file:
                if isinstance(choice, Pinned):
                    await self._in_place.fill(file.ino, self._tree.uid, choice, self._parts, self._report.advance)
                    mtime_ns = choice.mtime_ns
                elif self._packs.takes(foreign.size):
                    async with self._parts:
                        data, fetched = await self._fetch(foreign, 0)
                    await self._packs.fill(foreign.key, file, data, parent)
                    mtime_ns = fetched.mtime_ns
                else:
                    mtime_ns = await self._copy(foreign, file)
                await run_to_completion(file.fsync())
                await self._leave_receipt(await self._tree.attributes(file), foreign)
                await run_to_completion(self._tree.publish(file, mtime_ns, parent, name, replace=existing is not None))
        return (Outcome.IN_PLACE, "") if isinstance(choice, Pinned) else (Outcome.COPIED, choice)

    async def _is_same(self, existing: Attr, foreign: ForeignObject) -> bool:
        if not stat.S_ISREG(existing.fields.mode) or existing.fields.size != foreign.size:
            return False
        if await self._sameness.was_imported(existing, foreign):
            return True
        async with self._parts:
            current = await self._threads.run(self._bucket.head, foreign.key)
            if current.size != foreign.size:
                raise Skipped(_REPLACED)
            if self._sameness.was_exported(existing, current):
                return True
            is_same = await self._sameness.compare(existing, current, may_replace=self._options.overwrite)
        if is_same and not self._options.dry_run:
            await self._leave_receipt(existing, current)
        return is_same

    async def _leave_receipt(self, attr: Attr, foreign: ForeignObject) -> None:
        """Record that a file has the object's contents. If the file cannot take that, the next run compares them."""
        if receipt := self._sameness.import_receipt(attr, foreign):
            with ignoring(errno.EACCES, errno.EPERM, errno.ENOSPC, errno.EDQUOT):
                await self._tree.set_attribute(attr, ATTRIBUTE, receipt)

    async def _fetch_mtime(self, foreign: ForeignObject) -> int:
        return (await self._threads.run(self._bucket.head, foreign.key)).mtime_ns

    async def _fetch(self, foreign: ForeignObject, offset: int) -> tuple[Buffer, ForeignObject]:
        """Read one part of an object, and return it with the object's current attributes."""
        length = min(PART_BYTES, foreign.size - offset)
        data, fetched = await self._threads.run(self._bucket.read, foreign.key, foreign.etag, "", offset, length)
        if fetched.size != foreign.size:
            raise Skipped(_REPLACED)
        self._report.advance(length)
        return data, fetched

    async def _copy(self, foreign: ForeignObject, file: FileHandle) -> int:
        """Copy an object, and return its mtime.

        Parts are fetched in parallel but written in order, so that they form whole slices.
        """
        first: ForeignObject | None = None

        async def part(offset: int, previous: asyncio.Task[None] | None) -> None:
            nonlocal first
            data, fetched = await self._fetch(foreign, offset)
            if first is None:
                first = fetched
            # With an ETag, the read itself fails if the object was replaced. A single read never mixes versions.
            if not foreign.etag and foreign.size > PART_BYTES:
                _require_same(first, fetched)
            if previous is not None:
                await asyncio.wait([previous])
                if previous.cancelled() or previous.exception() is not None:
                    return
            await run_to_completion(file.write(offset, data))

        async with tasks(self._parts) as start:
            last = None
            for offset in range(0, foreign.size, PART_BYTES):
                last = await start(partial(part, offset, last))
        return await self._fetch_mtime(foreign) if first is None else first.mtime_ns


def _require_same(first: ForeignObject, other: ForeignObject) -> None:
    """Raise Skipped unless the store's headers show that two parts come from the same upload.

    Equal times do not show that: Last-Modified has whole seconds, and some stores take it from the file that was uploaded.
    """
    if not (first.etag or first.version):
        raise Skipped("the store gives no ETag and no version, so two versions could be mixed; copy it with another tool")
    if (first.etag, first.version, first.uploaded_s) != (other.etag, other.version, other.uploaded_s):
        raise Skipped(_REPLACED)
