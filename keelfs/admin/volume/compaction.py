"""Compacts files and trees as a client of its own: it needs the metadata service and the store, and no mount."""

from __future__ import annotations

import abc
import asyncio
import contextlib
import dataclasses
import errno
import os
import socket
import stat
from collections.abc import AsyncIterator, Callable
from typing import Final, NamedTuple

from keelfs.admin.volume.pack_survey import COST_MAX, PackSurvey
from keelfs.admin.volume.repacker import Repacker
from keelfs.base.errors import ClientError, FsError, ignoring
from keelfs.base.exit_codes import ExitCode
from keelfs.base.tasks import run_together
from keelfs.client.attr import Attr, data_bytes_of
from keelfs.client.blocks.settings import DataSettings
from keelfs.client.data.compaction import ASKED
from keelfs.client.data.compactor import Compactor, Gain
from keelfs.client.data.data_path import StoreDataPath
from keelfs.client.data.keyring import Keyring, unlocked_keyring
from keelfs.client.data.volume_store import VolumeStore
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.session.slice_service import MetaSliceService
from keelfs.client.session.timeouts import Timeouts
from keelfs.client.session.tls import ConnectionSecurity
from keelfs.client.volume_url import VolumeUrl
from keelfs.core.tree import trash
from keelfs.objects import ownership
from keelfs.objects.block import REFERENCE_BYTES
from keelfs.objects.garbage import SliceSet
from keelfs.objects.key_source import KeySource
from keelfs.objects.object_store import ObjectArchived, ObjectMissing, ObjectStoreError, store_errors
from keelfs.objects.ownership import OwnerId
from keelfs.objects.slices import CHUNK_BYTES, ZEROS, ChunkMap, SliceExtent
from keelfs.protos import meta_pb2 as pb

_FILES_AT_ONCE: Final = 8
_FAILURES_SHOWN: Final = 100
_REWRITING_WALKS: Final = 5


class Start(NamedTuple):
    """Where to begin: an inode, or the path in the URL."""

    url: VolumeUrl
    ino: int
    path: bytes  # for people


class CompactionReport:
    """The progress so far."""

    def __init__(self) -> None:
        self.files = 0
        self.compacted = 0
        self.gain = Gain()
        self.failed = 0
        self.failures: list[tuple[bytes, str]] = []
        self.skipped_packs = 0
        self.other_class_bytes = 0  # outside the default storage class: skipped, or rewritten into the default class
        self.has_trash = False
        self._changed = SliceSet()  # of inode numbers, which are as dense as those of slices

    def add(self, files: set[int], gain: Gain) -> None:
        """Count these files as compacted, if the gain says that data was copied."""
        if gain.copied_bytes:
            self.compacted += sum(ino not in self._changed for ino in files)
            self._changed.update(files)
            self.gain = self.gain.plus(gain)

    def fail(self, path: bytes, why: str) -> None:
        self.failed += 1
        if len(self.failures) < _FAILURES_SHOWN:
            self.failures.append((path, why))


class Compaction:
    """One run: it defragments each chunk, and repacks what the survey finds. With `dry_run`, it only fills in the report."""

    def __init__(self, compactor: Compactor, service: MetaSliceService, settings: DataSettings, *, dry_run: bool) -> None:
        self._compactor = compactor
        self._service = service
        self._block_bytes = settings.block_bytes
        self._dry_run = dry_run
        self._is_first_walk = True
        self.report = CompactionReport()
        self._survey = PackSurvey(settings)
        self._repacker = Repacker(compactor, settings.block_bytes, self.report.add, dry_run=dry_run)

    async def run(self, meta: MetaClient, start: Start, advance: Callable[[CompactionReport], None]) -> CompactionReport:
        """Compact the tree in as many walks as the packs need, and return the report."""
        await self._walk(meta, start, advance)
        self._is_first_walk = False
        while self._survey.next_walk():
            await self._walk(meta, start, advance)
        try:
            await self._repacker.flush()
        except FsError as error:
            self.report.fail(start.path, str(error))
        self.report.skipped_packs = self._survey.skipped
        return self.report

    async def _walk(self, meta: MetaClient, start: Start, advance: Callable[[CompactionReport], None]) -> None:
        files, taking = _files(meta, start, self.report), asyncio.Lock()

        async def work() -> None:
            while True:
                async with taking:
                    found = await anext(files, None)
                if found is None:
                    return
                await self._file(*found)
                advance(self.report)

        await run_together(work() for _ in range(_FILES_AT_ONCE))

    async def _file(self, path: bytes, attr: Attr) -> None:
        chunk = 0
        try:
            while chunk * CHUNK_BYTES < attr.fields.size:
                await self._repack(attr.ino, chunk, await self._defragment(attr.ino, chunk))
                chunk += 1
                if chunk * CHUNK_BYTES < attr.fields.size:
                    chunk = await self._service.next_chunk(attr.ino, chunk)
        except FsError as error:
            if error.errno != errno.ENOENT:  # a file that was removed meanwhile needs no compaction
                self.report.fail(path, str(error))
        self.report.files += self._is_first_walk

    async def _defragment(self, ino: int, chunk: int) -> ChunkMap:
        """Compact one chunk by itself, and return its map after that."""
        known = await self._service.read_with_owners(ino, chunk)
        if self._is_first_walk:
            self.report.other_class_bytes += sum(one.length for one in known.extents if one.slice in known.classes)
        if len(known.extents) == 1 and known.extents[0].size <= self._block_bytes:
            return known  # the last file of a pack goes to a new pack, not to an object of its own
        gain, known = self._compactor.estimate(known, ASKED)
        if not gain.copied_bytes or not self._is_first_walk:
            return known
        if self._dry_run:
            self.report.add({ino}, gain)
            return known
        self.report.add({ino}, await self._compactor.compact(ino, chunk, ASKED))
        return await self._service.read_with_owners(ino, chunk)

    async def _repack(self, ino: int, chunk: int, known: ChunkMap) -> None:
        for live in self._survey.add(ino, chunk, known):
            try:
                await self._repacker.add(live, known)
                self.report.other_class_bytes += sum(one.length for one, _ in live if one.slice in known.classes)
            except ObjectMissing as missing:
                now = await self._service.read_with_owners(ino, chunk)
                if any(one.slice == live[0].extent.slice for one in now.extents):
                    raise FsError(errno.EIO, f"{missing}; `keelfs fsck` lists the files that use it") from missing


class Rewriting(Compaction, abc.ABC):
    """A run that copies all data that must move, and no other. Files that share data go on sharing it, unless some of them are
    outside the walk. The walk is repeated until it finds nothing, because files may move meanwhile."""

    def __init__(self, compactor: Compactor, service: MetaSliceService, settings: DataSettings, *, dry_run: bool) -> None:
        super().__init__(compactor, service, settings, dry_run=dry_run)
        self._settings = settings
        self._has_found = False
        self._keeps_sharing = True

    async def run(self, meta: MetaClient, start: Start, advance: Callable[[CompactionReport], None]) -> CompactionReport:
        for _ in range(_REWRITING_WALKS):
            self._survey, self._has_found = PackSurvey(self._settings, self._must_move), False
            await super().run(meta, start, advance)
            if not self._has_found or self._dry_run or self.report.failed:
                return self.report
            self._keeps_sharing = False
        self.report.fail(start.path, "some data still has to be rewritten; repeat the command")
        return self.report

    @abc.abstractmethod
    def _must_move(self, one: SliceExtent) -> bool: ...

    async def _examine(self, ino: int, chunk: int) -> ChunkMap:
        """The map of a chunk. Afterwards `_must_move` knows its extents."""
        return await self._service.read_with_owners(ino, chunk)

    async def _defragment(self, ino: int, chunk: int) -> ChunkMap:
        known = await self._examine(ino, chunk)
        if not any(map(self._must_move, known.extents)):
            return known
        self._has_found = True
        if len(known.extents) > COST_MAX and not self._dry_run:  # it would need several packs
            self.report.add({ino}, await self._compactor.compact(ino, chunk, ASKED))
            return await self._service.read_with_owners(ino, chunk)
        return known

    async def _repack(self, ino: int, chunk: int, known: ChunkMap) -> None:
        if not self._keeps_sharing:
            self._survey, known = PackSurvey(self._settings, self._must_move), known._replace(owners={})
        await super()._repack(ino, chunk, known)


class Reencryption(Rewriting):
    """Rewrites the data that lacks the newest data key."""

    def __init__(
        self, compactor: Compactor, service: MetaSliceService, settings: DataSettings, keyring: Keyring, *, dry_run: bool
    ) -> None:
        super().__init__(compactor, service, settings, dry_run=dry_run)
        self._objects = settings.objects
        self._keyring = keyring

    def _must_move(self, one: SliceExtent) -> bool:
        if one.inline or one.slice == ZEROS:
            return one.inline
        return self._keyring.is_outdated(self._objects.block(self._objects.key(one.slice, 0, 1)))


class CopyingSources(Rewriting):
    """Rewrites the data that is read in place. Only the store knows which slices these are."""

    def __init__(
        self, compactor: Compactor, service: MetaSliceService, settings: DataSettings, store: VolumeStore, *, dry_run: bool
    ) -> None:
        super().__init__(compactor, service, settings, dry_run=dry_run)
        self._store = store
        self._examined, self._in_place = SliceSet(), SliceSet()

    def _must_move(self, one: SliceExtent) -> bool:
        return one.slice in self._in_place

    async def _examine(self, ino: int, chunk: int) -> ChunkMap:
        known = await super()._examine(ino, chunk)
        for one in known.extents:
            if not (one.inline or one.slice == ZEROS or one.slice in self._examined):
                key = self._settings.objects.key(one.slice, 0, min(one.size, self._block_bytes))
                try:
                    if await asyncio.to_thread(self._is_reference, key):
                        self._in_place.update((one.slice,))
                except ObjectStoreError as error:
                    raise FsError(errno.EIO, str(error)) from error
                self._examined.update((one.slice,))
        return known

    def _is_reference(self, key: str) -> bool:
        try:
            return self._store.reference(key) is not None
        except ObjectArchived:  # if it is one, the copy fails and asks for a recall
            return self._store.size(key) == REFERENCE_BYTES


async def compact(
    start: Start,
    access: ConnectionSecurity,
    advance: Callable[[CompactionReport], None] = lambda report: None,
    *,
    dry_run: bool = False,
    keys: KeySource | None = None,
    reencrypt: bool = False,
    copy_sources: bool = False,
) -> CompactionReport:
    """Compact everything from `start` down, or `reencrypt` it, or `copy_sources` into the volume.
    `advance` is called after each file. Raises ClientError if it cannot begin."""
    async with contextlib.AsyncExitStack() as stack:
        volume = dataclasses.replace(start.url, subdir=b"")
        client = f"{socket.gethostname()}: keelfs compact (process {os.getpid()})"
        url = start.url if start.ino else volume  # as its mount does
        meta = await MetaClient.connect(url, client, access=access, timeouts=Timeouts(full_s=0.0))
        stack.push_async_callback(meta.close)
        if reencrypt and meta.settings.encryption is None:
            raise ClientError(
                f"volume {volume.volume} is not encrypted; use `keelfs volume key enable`", exit_code=ExitCode.USAGE
            )
        keyring = await unlocked_keyring(meta, keys)
        store, parts = await _prepare(volume, meta, stack, keyring)
        compaction = Reencryption(*parts, keyring, dry_run=dry_run) if reencrypt else Compaction(*parts, dry_run=dry_run)
        if copy_sources:
            compaction = CopyingSources(*parts, store, dry_run=dry_run)
        compaction.report.has_trash = await _trash(meta) is not None
        return await compaction.run(meta, start, advance)


async def _prepare(
    volume: VolumeUrl, meta: MetaClient, stack: contextlib.AsyncExitStack, keyring: Keyring
) -> tuple[VolumeStore, tuple[Compactor, MetaSliceService, DataSettings]]:
    found = meta.settings
    objects = found.objects(volume.volume)
    with store_errors("the volume's object store does not work"):
        store = await asyncio.to_thread(VolumeStore, found)
        stack.callback(store.close)
        meta.events.attached.subscribe(lambda attachment: store.follow(attachment.settings))  # the data may move meanwhile
        store.follow(meta.settings)
        if not found.mirror_store:
            await asyncio.to_thread(ownership.require, store, objects.prefix, OwnerId(meta.attachment.cluster, found.uuid))
    settings = DataSettings(
        objects.prefix, found.block_bytes, found.inline_bytes, origins=objects.origins, uuid=objects.uuid, codec=keyring.codec
    )
    service = MetaSliceService(meta)
    path = StoreDataPath(store, service, settings)
    stack.push_async_callback(path.close)
    return store, (path.compactor(), service, settings)


async def _files(meta: MetaClient, start: Start, report: CompactionReport) -> AsyncIterator[tuple[bytes, Attr]]:
    """Every regular file from the start down, with its attributes."""
    try:
        first = await _first(meta, start)
    except FsError as error:
        raise ClientError(f"{os.fsdecode(start.path)}: {error}") from error
    if not stat.S_ISDIR(first.fields.mode):
        if not stat.S_ISREG(first.fields.mode):
            raise ClientError(f"{os.fsdecode(start.path)} is neither a file nor a directory", exit_code=ExitCode.USAGE)
        yield start.path, first
        return
    directories = [(start.path, first.ino)]
    while directories:
        path, ino = directories.pop()
        try:
            async for name, attr in _entries(meta, ino):
                if stat.S_ISDIR(attr.fields.mode):
                    directories.append((os.path.join(path, name), attr.ino))
                elif stat.S_ISREG(attr.fields.mode) and data_bytes_of(attr):
                    yield os.path.join(path, name), attr
        except FsError as error:
            report.fail(path, str(error))


async def _first(meta: MetaClient, start: Start) -> Attr:
    if start.ino:
        return Attr((await meta.read(pb.Request(getattr=pb.GetAttr(ino=start.ino)))).attr)
    request = pb.ResolvePath(start=meta.root, path=start.url.subdir)
    return Attr((await meta.read(pb.Request(resolve=request))).attr)


async def _trash(meta: MetaClient) -> Attr | None:
    with ignoring(errno.ENOENT):
        return Attr((await meta.read(pb.Request(lookup=pb.Lookup(parent=meta.root, name=trash.NAME)))).attr)
    return None


async def _entries(meta: MetaClient, ino: int) -> AsyncIterator[tuple[bytes, Attr]]:
    """The entries of a directory. Those of the root include the trash, whose files share packs with others."""
    if ino == meta.root and (hidden := await _trash(meta)) is not None:
        yield trash.NAME, hidden
    after, eof = 0, False
    while not eof:
        page = await meta.read(pb.Request(readdir=pb.ReadDir(ino=ino, after=after, attrs=True)))
        for entry in page.entries:
            after = entry.cookie
            if ino == meta.root and entry.name == trash.NAME:
                continue  # an ordinary entry in a volume without a trash; it came first
            if entry.attr:
                yield entry.name, Attr(entry.attr)
            else:  # a mount holds this directory
                answer = await meta.read(pb.Request(getattr=pb.GetAttr(ino=entry.ino)))
                yield entry.name, Attr(answer.attr)
        eof = page.eof or not page.entries
