"""An operation's cost rises gently when a table of the mount outgrows its bound, and then stays level.

Each scenario lowers a bound to BOUND, creates `count` items, and returns an operation on the item with a given number. The cost
is the number of lines that the mount executes and of requests that it sends. `pytest -s` prints the table.
"""

from __future__ import annotations

import asyncio
import os
import random
import sys
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from itertools import count as numbers
from pathlib import Path
from tempfile import TemporaryDirectory
from types import FrameType, SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from keelfs.client.attr import Attr
from keelfs.client.blocks.disk import policy, space
from keelfs.client.blocks.disk.cache_disk import CacheDisk
from keelfs.client.blocks.disk.files import PAGE_BYTES
from keelfs.client.blocks.memory import BlockMemory, BlockRef
from keelfs.client.blocks.url_source import FilePosition
from keelfs.client.cache import attr_cache, dir_cache, directory, lookahead
from keelfs.client.data import committed
from keelfs.client.files import open_cache
from keelfs.client.files.locks import Key
from keelfs.client.group.digests import BlockDigests
from keelfs.client.junctions import volumes
from keelfs.client.junctions.homes import Homes
from keelfs.client.junctions.routing import Junctions
from keelfs.client.lease import held_directories, journal, local_state
from keelfs.client.lease.local_store import LocalStore
from keelfs.client.operations import LockRange
from keelfs.client.session.slice_service import MetaSliceService
from keelfs.core import keys
from keelfs.fuseclient.kernel import dentries, nodes
from keelfs.fuseclient.takeover import slots, tree
from keelfs.fuseclient.takeover.changes import SavedSession
from keelfs.fuseclient.takeover.records import TakeoverRecords, open_records
from keelfs.fuseclient.takeover.recovery import recover
from keelfs.fuseclient.takeover.volume import RecordedVolume
from keelfs.protos import meta_pb2 as pb
from tests.kit.client.kernel_calls import answer, close, lookup
from tests.kit.client.local_meta import ROOT, LocalMeta
from tests.kit.client.local_mount import USER, Kernel, mount

BOUND = 200
COUNTS = (BOUND // 10, BOUND * 11 // 10, 4 * BOUND, 8 * BOUND)
OPERATIONS = 3 * BOUND
MOUNT_MODULES = ("keelfs.client", "keelfs.fuseclient", "keelfs.base")
Operation = Callable[[int], object]


class Scene:
    def __init__(self, count: int, monkeypatch: pytest.MonkeyPatch) -> None:
        self.count, self._monkeypatch, self.meta = count, monkeypatch, LocalMeta()
        self.stack = AsyncExitStack()
        self.mount()

    def directory(self) -> Path:
        return Path(self.stack.enter_context(TemporaryDirectory()))

    def records(self, directory: Path | None = None) -> TakeoverRecords:
        directory = directory or self.directory()
        records = open_records(directory, continues=any(directory.iterdir()))
        self.stack.callback(records.slots.close)
        return records

    def lower(self, module: object, **bounds: object) -> None:
        for name, bound in bounds.items():
            self._monkeypatch.setattr(module, name, bound)

    def mount(self, **options: int) -> None:
        if "entries_max" in options:
            self.lower(dir_cache, _CHECK_EVERY=options["entries_max"] // 20)
        self.meta.attachment = replace(self.meta.attachment, cached_opens=True)
        self.fs = mount(self.meta, clock=lambda: 0.0, hold_after_s=3600, atime="noatime", page_entries=BOUND // 4, **options)

    def fill(self, each: int = 20) -> None:
        self.places: list[tuple[int, bytes]] = []
        for folder in range(self.count // each):
            parent = self.meta.foreign(mkdir=pb.MkDir(parent=ROOT, name=b"%d" % folder, mode=0o755)).inode.ino
            self.meta.populate(parent, names := [b"%d" % number for number in range(each)])
            self.places += [(parent, name) for name in names]

    async def stat(self, number: int) -> int:
        return (await lookup(self.fs, *self.places[number])).ino

    async def open(self, number: int) -> tuple[int, int]:
        return (ino := await self.stat(number)), (await self.fs.io.open(ino, os.O_RDONLY, USER)).fh

    async def read(self, number: int) -> None:
        await close(self.fs, *await self.open(number))


async def lookups(scene: Scene, each: int = 20, **options: int) -> Operation:
    scene.mount(huge_directory=BOUND, **options)
    scene.fill(each or scene.count)
    return scene.stat


async def lookups_in_order(scene: Scene) -> Operation:
    stat, order = await lookups(scene, 0), numbers()
    return lambda _: stat(next(order) % scene.count)


async def listing(scene: Scene) -> Operation:
    await lookups(scene, 0)
    listings, ino, cookie = scene.fs.listings, scene.places[0][0], 0
    fh = listings.opendir(ino, USER).fh

    async def read_next(_: int) -> None:
        nonlocal cookie
        items = (await answer(listings.readdir(ino, fh, cookie, plus=True)))[:10]
        cookie = items[-1].cookie if items else 0

    return read_next


async def missing_names(scene: Scene) -> Operation:
    scene.lower(directory, _ABSENT_MAX=BOUND)
    scene.mount(prefetch=False)
    return lambda number: lookup(scene.fs, ROOT, b"%d" % number)


async def reads(scene: Scene) -> Operation:
    scene.lower(open_cache, _FILES_MAX=BOUND)
    scene.lower(lookahead, _BYTES_MAX=200 * BOUND)
    await lookups(scene, attrs_max=BOUND, entries_max=BOUND)
    return scene.read


async def pinned_files(scene: Scene) -> Operation:
    scene.lower(attr_cache, PINNED_MAX=BOUND)
    await lookups(scene, attrs_max=BOUND // 4, entries_max=BOUND // 4)
    scene.fs.attach_kernel(Kernel())
    return scene.read


async def locked_files(scene: Scene) -> Operation:
    scene.fill()
    for number in range(scene.count):
        await scene.fs.locks.setlk(*await scene.open(number), LockRange(99, 0, 0, 0, 1, 1), wait=False)
    return scene.read


async def chunk_maps(scene: Scene) -> Operation:
    scene.lower(committed, _MAPS_MAX=BOUND)
    scene.fill()
    data = committed.CommittedData(await scene.stat(0), MetaSliceService(scene.meta))
    return lambda chunk: data.load(chunk, chunk)


async def block_digests(scene: Scene) -> Operation:
    async def digests(_: object, ino: int, chunk: int, number: int) -> dict[int, bytes]:
        scene.meta.sent.append(pb.Request())
        return {number: bytes(32)}

    scene.lower(sys.modules[BlockDigests.__module__], _CACHE_BYTES_MAX=160 * BOUND)
    scene.lower(MetaSliceService, digests=digests)
    cache = BlockDigests(scene.meta, mock.Mock(silence_s=3600))
    return lambda number: cache.of(BlockRef(number, 0, 1), FilePosition(ROOT, 0))


async def blocks_in_memory(scene: Scene) -> Operation:
    memory = BlockMemory(3 * BOUND)
    return lambda number: (
        memory.find(ref := BlockRef(number, 0, 1), 0) or memory.add(ref, 0, memoryview(b"x"), for_stream=False)
    )


async def kernel_inodes(scene: Scene) -> Operation:
    scene.lower(nodes, NODES_MAX=BOUND)
    scene.lower(dentries, _SWEEP_MIN=1)
    scene.fill()
    attrs = [Attr(scene.meta.attr(await scene.stat(number))) for number in range(scene.count)]
    names = dentries.Dentries(table := nodes.NodeTable(ROOT))
    table.prune = lambda inodes: names.note_evicted(len(table.forget([(ino, 1 << 30) for ino in inodes])))

    def add(number: int) -> None:
        table.add(attrs[number].ino)
        names.add(ROOT, [(b"%d" % number, attrs[number])], 1)
        assert len(table) <= BOUND

    return add


async def leased(scene: Scene, *, makes_directories: bool = False) -> Operation:
    """The operation adds a name, and removes it again once there are `count`."""
    scene.lower(local_state, DIRECTORIES_MAX=BOUND, INODES_MAX=BOUND, SHED_ENTRIES=BOUND // 20)
    scene.lower(held_directories, IDLE_S=3600)
    scene.lower(journal, CHANGES_MAX=BOUND)
    scene.meta = LocalMeta(leases=True)
    scene.mount()
    names, order = scene.fs.names, numbers()
    top = (await answer(names.mkdir(ROOT, b"top", 0o777, 0, USER))).ino

    async def add(_: int) -> None:
        name = b"%d" % (number := next(order))
        await answer(names.mkdir(top, name, 0o755, 0, USER) if makes_directories else names.symlink(top, name, b"x", USER))
        if number >= scene.count:
            await answer((names.rmdir if makes_directories else names.unlink)(top, name, USER))

    return add


async def leased_listing(scene: Scene) -> Operation:
    store = LocalStore()
    for cookie in range(scene.count + 1):
        store.put(keys.listing(ROOT, cookie), b"")
    return lambda cookie: next(store.scan(keys.listings(ROOT), keys.listing(ROOT, cookie)))


async def cached_blocks(scene: Scene, *, pins: bool = False) -> Operation:
    """Read through the disk cache, counting a miss as a request. With `pins`, pinned blocks fill the whole cache."""
    scene.lower(policy, _POOL_MAX=BOUND // 4)
    scene.lower(space, _SAMPLES_AT_FIRST=BOUND // 2, _SEARCH_ROUNDS=2)
    disk = CacheDisk(scene.directory(), "id", BOUND * PAGE_BYTES, now_ns=numbers(10**18, 10**6).__next__)
    scene.stack.callback(disk.space.close)

    def read(number: int) -> None:
        if disk.read(key := f"{number // 50}/{number}") is None:
            scene.meta.sent.append(pb.Request())
            if disk.put(key, [b"x"]) and pins:
                os.makedirs(f"{disk.pins}/{key}")

    return read


async def recorded_files(scene: Scene) -> Operation:
    """Each file is open, locked and written. Beyond the bound, the records have no room for more."""
    scene.lower(slots, _SLAB_BYTES=3 * BOUND * 136, SLABS_MAX=1)
    records = scene.records().top
    writers = [records.writes.file(ino) for ino in range(scene.count)]

    def reopen(ino: int) -> None:
        writers[ino].stored(writers[ino].mark)
        records.locked_through(Key(ino, 0, 1), ())
        records.closed(ino)
        records.opened(ino, ino, 1)
        records.locking(Key(ino, 0, 1), ino)
        writers[ino].wrote(0, memoryview(b"x"), 0, append=False, kill_priv=False)

    return reopen


async def recorded_homes(scene: Scene) -> Operation:
    scene.lower(tree, HOMES_MAX=BOUND)
    records, volume = scene.records(), volumes.AttachedVolume("inner")
    log = tree.RecordedTree(records, RecordedVolume(records.top, continues=False), is_proven=True)
    return lambda number: log.homes(volume, number, 1)


async def inherited_batches(scene: Scene) -> Operation:
    """A successor loads `count` batches once, at its first measured operation; see PER_ITEM."""
    scene.lower(slots, _SLAB_BYTES=16 * 136)  # or the free slots would dominate the cost
    changes, order = scene.records(directory := scene.directory()).top.changes, numbers()
    changes.note_session(SavedSession(1, 0, 1, ROOT, b""))
    for seq in range(1, scene.count + 1):
        changes.applied_locally(request := pb.Request(mkdir=pb.MkDir()), pb.Response(cookie=1), waits=True)
        changes.join([request])
        changes.submitted(pb.Request(seq=seq, run={}), 0)
    return lambda _: next(order) == scene.count and scene.records(directory)


async def vanished_files(scene: Scene) -> Operation:
    """A successor discovers, in one operation, that `count` open files are gone; see PER_ITEM."""
    records, order, worker = scene.records().top, numbers(), mock.Mock(inherited=(), meta=scene.meta)
    records.inherited_inodes = set(range(1000, 1000 + scene.count))
    for ino in records.inherited_inodes:
        records.opened(ino, ino, 1)
    return lambda _: next(order) == scene.count and recover(records, worker, mock.Mock(), set())


async def interleaved_volumes(scene: Scene) -> Operation:
    """Neighboring inodes are in different volumes, as when each of many homes gets a few files."""
    scene.lower(sys.modules[Homes.__module__], _SEARCHED_MAX=4)
    homes, count = Homes(-1, lambda *_: None), scene.count // 2
    for ino in range(count):
        homes.add(ino, ino)
        assert homes.of(ino) == ino

    def find(ino: int) -> None:
        assert (homes.of(ino % count), homes.of(count)) == (ino % count, -1)

    return find


async def attached_volumes(scene: Scene, *, in_turns: bool = False) -> Operation:
    """There is one volume for every ten items. Opening a volume counts as a request."""
    scene.lower(volumes, OPEN_MAX=BOUND // 10, CHANCE=random.Random(0))
    meta: Any = SimpleNamespace(url=mock.Mock(), connected=True, router=None, sender=SimpleNamespace(error=None))

    async def start(_: str) -> volumes.VolumeClient:
        scene.meta.sent.append(pb.Request())
        return volumes.VolumeClient(meta, scene.fs, scene.fs, partial(asyncio.sleep, 0))

    attached, order = volumes.AttachedVolumes(await start(""), start, volumes.TreeLog()), numbers()
    scene.stack.push_async_callback(attached.close)
    junctions = Junctions(attached)
    for number in range(scene.count // 10):
        junctions.register_inode(number << 10, str(number))

    async def use(number: int) -> None:
        before = list(attached.open)
        await attached.client_of(attached.homes.of((next(order) if in_turns else number) % (scene.count // 10) << 10))
        await asyncio.gather(*(volume.closing for volume in before if volume.closing))

    return use


#: Each scenario, with the maximum number of requests per operation just beyond the bound, and far beyond it.
SCENARIOS = {
    "attributes": (partial(lookups, attrs_max=BOUND), 0.6, 1.1),
    "names": (partial(lookups, entries_max=BOUND), 0.7, 1.1),
    "directories": (partial(lookups, each=1, entries_max=9 * BOUND), 0.4, 1),
    "one directory, shuffled": (partial(lookups, each=0), 0.6, 1.1),
    "one directory, in order": (lookups_in_order, 0.2, 0.2),
    "one directory, ten listed entries": (listing, 0.23, 0.23),
    "missing names": (missing_names, 0.2, 1),
    "maps of small files": (reads, 0.75, 1.2),  # an open also keeps its directories cached (removed_trees.py)
    "pinned files": (pinned_files, 0.2, 1.1),
    "open and locked files": (locked_files, 0, 0),
    "maps of one file": (chunk_maps, 0.2, 1),
    "digests": (block_digests, 0.2, 1),
    "blocks in memory": (blocks_in_memory, 0, 0),
    "inodes of the kernel": (kernel_inodes, 0, 0),
    "leased files, journal": (leased, 0.2, 0.2),
    "leased directories": (partial(leased, makes_directories=True), 0.2, 0.2),
    "a page of a leased directory": (leased_listing, 0, 0),
    "disk cache": (cached_blocks, 0.2, 1),
    "disk cache, all pinned": (partial(cached_blocks, pins=True), 0.2, 1),
    "takeover: handles, locks, writes": (recorded_files, 0, 0),
    "takeover: homes": (recorded_homes, 0, 0),
    "takeover: inherited batches": (inherited_batches, 0, 0),
    "takeover: vanished files": (vanished_files, 1, 1),
    "junctions: homes": (interleaved_volumes, 0, 0),
    "junctions: open volumes, shuffled": (attached_volumes, 0.2, 1),
    "junctions: open volumes, in turns": (partial(attached_volumes, in_turns=True), 0.35, 1),
}
#: These scenarios handle all items in one operation, so their cost is divided by the count. At the smallest count, a fixed
#: overhead dominates.
PER_ITEM = (inherited_batches, vanished_files)


async def _cost(scene: Scene, operation: Operation) -> tuple[float, float]:
    async def run(items: list[int]) -> None:
        for number in items:
            await answer(operation(number))
            await scene.fs.cache.settled()
        await answer(scene.meta.settled())

    def trace(frame: FrameType, event: str, _: object) -> object:
        nonlocal lines
        lines += event == "line"
        return trace if frame.f_globals.get("__name__", "").startswith(MOUNT_MODULES) else None

    rng, lines, other_trace = random.Random(0), 0, sys.gettrace()
    await run(rng.sample(range(scene.count), scene.count))
    scene.meta.sent.clear()
    sys.settrace(trace)
    try:
        await run(rng.choices(range(scene.count), k=OPERATIONS))
    finally:
        sys.settrace(other_trace)
    return lines / OPERATIONS, len(scene.meta.sent) / OPERATIONS


@pytest.mark.full
@pytest.mark.parametrize("table", SCENARIOS)
async def test_the_cost_per_operation_stays_level_when_a_table_exceeds_its_bound(
    table: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    scenario, near_max, far_max = SCENARIOS[table]
    costs = []
    for count in COUNTS:
        scene = Scene(count, monkeypatch)
        async with scene.stack:
            work, sent = await _cost(scene, await scenario(scene))
        scale = OPERATIONS / count if scenario in PER_ITEM else 1
        costs.append((work * scale, round(sent * scale, 6)))
        await scene.fs.close()
    print(f"\n| {table} |", *[f"{lines:.0f} / {requests:.2f} |" for lines, requests in costs])
    lines, requests = zip(*costs, strict=True)
    assert requests[1] <= near_max
    assert max(requests) <= far_max
    assert max(lines[1:] if scenario in PER_ITEM else lines) <= 1.3 * lines[2]


@pytest.mark.full
async def test_a_miss_costs_no_more_in_a_cache_that_is_full_of_pins(monkeypatch: pytest.MonkeyPatch) -> None:
    lines = {}
    for pins in (False, True):
        async with (scene := Scene(2 * BOUND, monkeypatch)).stack:
            lines[pins], _ = await _cost(scene, await cached_blocks(scene, pins=pins))
    assert lines[True] <= lines[False]


async def test_a_slow_reader_of_a_huge_directory_keeps_only_a_few_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    read_next = await listing(scene := Scene(4 * BOUND, monkeypatch))
    [handle] = scene.fs.cache.handles.dirs.values()
    for _ in range(scene.count // 10):
        await read_next(0)
        await answer(handle.window and handle.window.page)
    assert len(handle.window.names) < BOUND


async def test_negative_entries_count_toward_the_limit_on_cached_names(monkeypatch: pytest.MonkeyPatch) -> None:
    scene = Scene(10, monkeypatch)
    await lookups(scene, 1, entries_max=BOUND, prefetch=False)
    for parent, _ in scene.places:
        for number in range(BOUND // 4):
            await lookup(scene.fs, parent, b"no%d" % number)
    assert sum(len(scene.fs.cache.dirs.at(parent).absent) for parent, _ in scene.places) <= BOUND
