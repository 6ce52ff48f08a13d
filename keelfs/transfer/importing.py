"""Turns the objects below a prefix into files.

A file gets its name only when it is complete. So a later run needs no journal: it skips the files that have the size and the
time of their objects. One page of the listing, `jobs` parts of objects, and the files of two packs are in memory at a time.

With `--part`, each process reads the whole listing, because a key can clash with that of another process. The first one that
needs a directory makes it, and it gets nothing from the objects. So the tree does not depend on their order.
"""

from __future__ import annotations

import asyncio
import contextlib
import stat
from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import Final

from keelfs.api.file_handle import FileHandle
from keelfs.base.buffers import Buffer
from keelfs.base.workers import Workers
from keelfs.client.attr import Attr
from keelfs.objects.foreign.bucket import Foreign, ForeignBucket
from keelfs.objects.object_store import ObjectMissing
from keelfs.transfer.in_place import InPlace, Pinned
from keelfs.transfer.keys import Clashes, names_of
from keelfs.transfer.packs import FILES_MAX, Packs
from keelfs.transfer.parallel import Start, completed, tasks
from keelfs.transfer.report import Outcome, Skipped, TransferOptions, TransferReport, TransferResult
from keelfs.transfer.tree import TransferTree, mtime_of

PART_BYTES: Final = 8 << 20
_REPLACED: Final = "the object was replaced during the import; repeat the command"


class Import:
    """One run. `own`: the prefixes of the volume's own objects in the bucket."""

    def __init__(
        self,
        bucket: ForeignBucket,
        tree: TransferTree,
        in_place: InPlace,
        packs: Packs,
        own: tuple[str, ...],
        threads: Workers,
        options: TransferOptions,
        report: TransferReport,
    ) -> None:
        self._bucket = bucket
        self._prefix = bucket.place.prefix
        self._tree = tree
        self._in_place = in_place
        self._packs = packs
        self._own = own
        self._threads = threads
        self._options = options
        self._report = report
        self._files = asyncio.Semaphore(options.jobs)  # without those that wait for a pack
        self._parts = asyncio.Semaphore(options.jobs)
        self._above: list[tuple[bytes, int]] = []  # the names and inodes of the directories above the last key

    async def run(self, top: bytes) -> None:
        """Import into the directory with this path. Raises ObjectStoreError if the listing fails, FsError for the path."""
        ino, clashes, has_found = 0, Clashes(), False
        async with tasks(asyncio.Semaphore(2 * FILES_MAX)) as start:
            async for found in self._listing():
                if not has_found:
                    ino, has_found = await self._tree.top_directory(top, make=not self._options.dry_run), True
                for one, clash in clashes.add(found):
                    await self._begin(one, ino, start, clashes=clash)
                if self._report.stopped:
                    return
            for one, clash in clashes.add(None):
                await self._begin(one, ino, start, clashes=clash)
        if not has_found:
            raise Skipped(f"found no objects at {self._bucket.name(self._prefix)}; check the bucket and the prefix")

    async def _listing(self) -> AsyncIterator[Foreign]:
        """The objects below the prefix. If there are none, the URL may name one object."""
        pages, is_empty = self._bucket.pages(), True
        while (page := await self._threads.run(next, pages, None)) is not None:
            for found in page:
                is_empty = False
                yield found
        if is_empty and self._prefix:
            key = self._prefix.removesuffix("/")
            try:
                found = await self._threads.run(self._bucket.head, key)
            except ObjectMissing:
                return
            self._prefix = key[: key.rfind("/") + 1]
            yield found

    async def _begin(self, found: Foreign, top: int, start: Start, *, clashes: bool) -> None:
        """Make the directories above an object, and start to import it."""
        name, key = self._bucket.name(found.key), found.key.removeprefix(self._prefix)
        if not self._options.part.owns(key.encode(errors="surrogatepass")):
            return
        if found.key.startswith(self._own):
            self._report.add(TransferResult(Outcome.LEFT_OUT, name, found.size, "the volume's own object"))
            return
        with self._report.attempt(name, found.size):
            if not found.size and found.key.endswith("/"):  # consoles create such objects as folders
                await self._directory(top, names_of(key[:-1]) if key else [])
                return
            *above, last = names_of(key)
            if clashes:
                raise Skipped("the key is also the prefix of other keys, and their directory gets the name")
            await start(partial(self._attempt, found, await self._directory(top, above), last))

    async def _directory(self, ino: int, names: Sequence[bytes]) -> int:
        """The inode of the directory at these names, which is created if it is missing. A dry run returns 0 in that case."""
        for depth, name in enumerate(names):
            if depth == len(self._above) or self._above[depth][0] != name:
                del self._above[depth:]
                self._above.append((name, await self._tree.directory(ino, name, make=not self._options.dry_run)))
            ino = self._above[depth][1]
        return ino

    async def _attempt(self, found: Foreign, parent: int, name: bytes) -> None:
        async with contextlib.nullcontext() if self._packs.takes(found.size) else self._files:
            if not self._report.stopped:
                with self._report.attempt(self._bucket.name(found.key), found.size):
                    outcome, why = await self._import(found, parent, name)
                    self._report.add(TransferResult(outcome, self._bucket.name(found.key), found.size, why))

    async def _import(self, found: Foreign, parent: int, name: bytes) -> tuple[Outcome, str]:
        existing = await self._tree.find(parent, name) if parent else None
        if existing is not None:
            if stat.S_ISDIR(existing.fields.mode):
                raise Skipped("a directory has its name")
            if await self._is_same(existing, found):
                return Outcome.UNCHANGED, ""
            if not self._options.overwrite:
                raise Skipped("a file with another size or time has its name; --overwrite replaces it")
        choice = "--copy was given" if self._options.copy else await self._in_place.decide(found)
        if not self._options.dry_run:
            with await self._tree.unnamed(parent, 0o666) as file:
                if isinstance(choice, Pinned):
                    await self._in_place.fill(file.ino, choice, self._parts, self._report.advance)
                    mtime_ns = choice.mtime_ns
                elif self._packs.takes(found.size):
                    async with self._parts:
                        data, seen = await self._fetch(found, 0)
                    await self._packs.fill(file, data, parent)
                    mtime_ns = seen.mtime_ns
                else:
                    mtime_ns = await self._copy(found, file)
                await completed(self._tree.publish(file, mtime_ns, parent, name, replace=existing is not None))
        return (Outcome.IN_PLACE, "") if isinstance(choice, Pinned) else (Outcome.COPIED, choice)

    async def _is_same(self, existing: Attr, found: Foreign) -> bool:
        if not stat.S_ISREG(existing.fields.mode) or existing.fields.size != found.size:
            return False
        return mtime_of(existing) == found.mtime_ns or mtime_of(existing) == await self._stated_time(found)

    async def _stated_time(self, found: Foreign) -> int:
        return (await self._threads.run(self._bucket.head, found.key)).mtime_ns

    async def _fetch(self, found: Foreign, offset: int) -> tuple[Buffer, Foreign]:
        """One part of an object, and the object that it is from."""
        length = min(PART_BYTES, found.size - offset)
        data, seen = await self._threads.run(self._bucket.read, found.key, found.etag, "", offset, length)
        if seen.size != found.size:
            raise Skipped(_REPLACED)
        self._report.advance(length)
        return data, seen

    async def _copy(self, found: Foreign, file: FileHandle) -> int:
        """Copy an object, and return its time. Parts are fetched in parallel but written in order, for whole slices."""
        first: Foreign | None = None

        async def part(offset: int, before: asyncio.Task[None] | None) -> None:
            nonlocal first
            data, seen = await self._fetch(found, offset)
            if first is None:
                first = seen
            elif not found.etag:  # else the read has checked it
                _require_same(first, seen)
            if before is not None:
                await asyncio.wait([before])
                if before.cancelled() or before.exception() is not None:
                    return
            await completed(file.write(offset, data))

        async with tasks(self._parts) as start:
            last = None
            for offset in range(0, found.size, PART_BYTES):
                last = await start(partial(part, offset, last))
        return await self._stated_time(found) if first is None else first.mtime_ns


def _require_same(one: Foreign, other: Foreign) -> None:
    """Raise Skipped unless two parts are from the same upload, as far as the store tells."""
    marks = one.etag, one.version, one.uploaded_s
    if marks != (other.etag, other.version, other.uploaded_s):
        raise Skipped(_REPLACED)
    if not any(marks):
        raise Skipped("the store gives no ETag and no Last-Modified, so two versions could be mixed; copy it with another tool")
