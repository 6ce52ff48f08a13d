"""A state whose pages are not in memory: requests wait for the disk without blocking the event loop."""

from __future__ import annotations

import asyncio
import os
import resource
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from bench import cold_state, filled_volume
from keelfs.core import keys
from keelfs.metaserver.serving import cold_requests
from keelfs.metaserver.store import prefetcher
from keelfs.metaserver.store.errors import WouldBlock
from keelfs.metaserver.store.layered import LayeredStore
from keelfs.metaserver.store.prefetcher import Prefetcher
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.stream_peer import DEADLINE_S, Harness, Peer, ino_of, serving
from tests.kit.waiting import until
from tests.unit.metaserver.proxy_site import Site
from tests.unit.metaserver.raft_nodes import digests, grown_cluster

in_loop = pytest.mark.asyncio(loop_scope="session")
DIRECTORIES, FILES = 12, 300


def faults() -> int:
    return resource.getrusage(resource.RUSAGE_THREAD).ru_majflt


def evict(state: Path) -> None:
    with open(state / "data.mdb", "rb", buffering=0) as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
        before = resource.getrusage(resource.RUSAGE_THREAD).ru_inblock
        file.read(1)
        if resource.getrusage(resource.RUSAGE_THREAD).ru_inblock == before:
            pytest.skip("the file system keeps its pages in memory")


class Disk:
    """Blocks the prefetch threads while `running` is cleared. `reads` counts the reads that they have started."""

    def __init__(self) -> None:
        self.running, self.reads = threading.Event(), 0
        self.running.set()

    def run(self, real: Callable[..., int], *arguments: Any) -> int:
        self.reads += 1
        assert self.running.wait(DEADLINE_S)
        return real(*arguments)


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Iterator[Disk]:
    gate = Disk()
    monkeypatch.setattr(prefetcher, "_run", partial(gate.run, prefetcher._run))
    yield gate
    gate.running.set()


@pytest.fixture(autouse=True)
def _stays_on(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the prefetcher on after a page fault, however slow the machine is."""
    monkeypatch.setattr(prefetcher, "ON_PER_FAULT_S", prefetcher.ON_S)


@asynccontextmanager
async def cold_server(directory: Path) -> AsyncIterator[tuple[Harness, Peer, range]]:
    """Run a server with a cold state. Yield its harness, a peer, and the inode numbers of the directories.

    Only the first directory has been read.
    """
    async with serving(directory):
        pass
    filled_volume.fill(directory, "vol", DIRECTORIES, FILES)
    evict(directory / "state")
    async with serving(directory, volume=False) as harness:
        peer = await harness.peer()
        first = ino_of(await peer.lookup(b"d0000000"))
        assert not (await peer.lookup(b"f0000000", first)).errno
        await until(lambda: harness.server.resources.prefetcher.is_on, "a page fault is noticed")
        yield harness, peer, range(first, first + DIRECTORIES)


@pytest.mark.parametrize(("count", "on_s"), [(1, 0.2), (50, 10), (10_000, 60)])
def test_a_stray_page_fault_slows_the_node_only_briefly(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int, on_s: float
) -> None:
    monkeypatch.undo()
    now_s, fault_count = 100.0, 0
    monkeypatch.setattr(prefetcher, "monotonic", lambda: now_s)
    monkeypatch.setattr(prefetcher, "_faults", lambda: fault_count)
    with closing(LayeredStore.open(tmp_path)) as store, closing(Prefetcher(store)) as fetcher:
        fetcher.start()
        fault_count, states = count, []
        for after_s in (0, on_s * 0.9, on_s * 1.1):
            now_s = 100 + after_s
            states.append(fetcher.is_on)
    assert states == [True, True, False]


@in_loop
async def test_a_prefetch_lists_no_key_that_was_deleted_since_the_checkpoint(tmp_path: Path) -> None:
    """Regression: the prefetch for a removal step stopped at an entry that the previous step had deleted.

    The event loop then had to wait for all the pages.
    """
    with closing(LayeredStore.open(tmp_path)) as store, closing(Prefetcher(store)) as fetcher:
        for key in (b"I1", b"I2", b"I3"):
            store.put(key, b"old")
        store.mark_applied(1)
        store.checkpoint()
        store.delete(b"I1")
        store.put(b"I2", b"new")
        store.mark_applied(2)
        scanned: list[tuple[bytes, bytes]] = []
        await fetcher.prefetch(prefetcher.LOG, [lambda txn: scanned.extend(txn.scan(b"I"))])
    assert scanned == [(b"I2", b"new"), (b"I3", b"old")]


def test_a_nonblocking_read_never_waits_for_the_disk(tmp_path: Path) -> None:
    pairs = {b"I%05d" % number: bytes(9000 if number % 50 == 7 else 100) for number in range(600)}
    with closing(LayeredStore.open(tmp_path)) as store:
        for pair in pairs.items():
            store.put(*pair)
        store.mark_applied(1)
        store.checkpoint()
    gets = [(lambda txn, key=key: txn.get(key), value) for key, value in pairs.items()]
    after = [list(pairs.items())[at:][:2] for at in range(len(pairs) - 1)]
    scans = [(lambda txn, key=current[0]: next(txn.scan(b"I", key)), following) for current, following in after]
    walks = [
        (lambda txn, count=count: len(list(zip(range(count), txn.scan(b"I"), strict=False))), count) for count in range(99)
    ]
    for reads in (gets, scans, walks):
        evict(tmp_path)
        with closing(LayeredStore.open(tmp_path)) as store:
            refused = 0
            for read, expected in reads:
                before = faults()
                try:
                    assert store.without_blocking(partial(read, store)) == expected
                except WouldBlock:
                    refused += 1
                assert faults() == before
                assert read(store) == expected
            assert 0 < refused < len(reads) / 2
            assert store.without_blocking(partial(reads[50][0], store)) == reads[50][1]


@in_loop
async def test_cached_names_are_answered_while_a_cold_read_waits(tmp_path: Path, disk: Disk) -> None:
    async with cold_server(tmp_path) as (harness, peer, directories):
        disk.running.clear()
        waiting = asyncio.ensure_future(peer.lookup(b"f0000150", directories[5]))
        before = disk.reads
        await until(lambda: disk.reads > before, "the prefetch")
        assert not (await peer.lookup(b"f0000000", directories[0])).errno
        assert not waiting.done()
        disk.running.set()
        assert not (await waiting).errno
        assert harness.server.resources.prefetcher.faults()["prefetch"]


@in_loop
async def test_a_listing_that_starts_at_a_name_loads_the_pages_for_that_name_from_disk(tmp_path: Path, disk: Disk) -> None:
    async with cold_server(tmp_path) as (_, peer, directories):
        readdir = partial(pb.ReadDir, ino=directories[5], attrs=True, limit=1)
        assert not (await peer.read(readdir=readdir())).errno
        before = disk.reads
        page = await peer.read(readdir=readdir(from_name=b"f0000250"))
        assert [entry.name for entry in page.entries] == [b"f0000250"]
        assert disk.reads > before


@in_loop
async def test_equal_listings_share_one_prefetch(tmp_path: Path, disk: Disk) -> None:
    async with cold_server(tmp_path) as (harness, peer, directories):
        peers, request = [peer, await harness.peer()], pb.ReadDir(ino=directories[5], attrs=True)
        disk.running.clear()
        before = disk.reads
        pages = asyncio.gather(*[reader.read(readdir=request) for reader in peers])
        sessions = harness.server.leader_state.sessions
        await until(lambda: all(sessions.get(reader.attached.session).stream.in_flight for reader in peers), "both requests")
        disk.running.set()
        assert all(page.entries for page in await pages)
        assert disk.reads == before + 1


@pytest.mark.full
@in_loop
async def test_page_faults_happen_in_prefetch_threads_and_not_in_the_loop(tmp_path: Path) -> None:
    async with cold_server(tmp_path) as (harness, peer, directories):

        async def use(parent: int) -> None:
            ino = ino_of(await peer.lookup(b"f0000151", parent))
            answers = [
                await peer.read(open=pb.Open(ino=ino, want_slices=True)),
                await peer.read(readdir=pb.ReadDir(ino=parent, attrs=True, first_chunks=True, limit=60)),
                await peer.read(getattr=pb.GetAttr(ino=ino + 100)),
                await peer.create(b"f0000222x", parent),
                await peer.unlink(b"f0000299", parent),
            ]
            assert not any(answer.errno for answer in answers)

        await use(directories[0])  # loads the pages of the program, and of the keys that all requests read
        before = harness.server.resources.prefetcher.faults()
        for parent in directories[2:10:2]:
            await use(parent)
        after = harness.server.resources.prefetcher.faults()
        assert after["loop"] - before["loop"] < (after["prefetch"] - before["prefetch"]) / 5


@in_loop
async def test_changes_of_a_session_keep_their_order_while_the_first_waits_for_the_disk(tmp_path: Path, disk: Disk) -> None:
    async with cold_server(tmp_path) as (harness, peer, directories):
        other, before = await harness.peer(), disk.reads
        disk.running.clear()
        move = pb.Rename(parent=directories[5], name=b"f0000150", parent2=peer.root, name2=b"moved")
        moved = asyncio.ensure_future(peer.change(rename=move))
        await until(lambda: disk.reads > before, "the prefetch")
        removed = asyncio.ensure_future(peer.unlink(b"moved"))
        for _ in range(3):
            assert not (await other.lookup(b"f0000000", directories[0])).errno
        assert not moved.done()
        disk.running.set()
        assert [(await moved).errno, (await removed).errno] == [0, 0]


@in_loop
async def test_an_entry_that_waits_for_the_disk_is_never_partly_visible(
    tmp_path: Path, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cold_server(tmp_path) as (harness, peer, directories):
        assert not (await peer.create(b"first")).errno
        monkeypatch.setattr(cold_requests, "_PROBES", {})  # so the applier meets the cold page
        store, before = harness.server.store, disk.reads
        disk.running.clear()
        create, unlink = (
            pb.Create(parent=peer.root, name=b"new", mode=0o644),
            pb.Unlink(parent=directories[5], name=b"f0000150"),
        )
        both = asyncio.ensure_future(peer.ask([pb.Request(seq=2, create=create), pb.Request(seq=3, unlink=unlink)]))
        await until(lambda: disk.reads > before, "the prefetch")
        assert not (await peer.lookup(b"f0000000", directories[0])).errno
        assert store.get(keys.dentry(peer.root, b"new")) is None
        assert not both.done()
        disk.running.set()
        assert [response.errno for response in await both] == [0, 0]
        assert [key for key, _ in store.scan(keys.dentries(peer.root))].count(keys.dentry(peer.root, b"new")) == 1


@pytest.mark.full
@in_loop
async def test_replicas_agree_whichever_node_had_to_wait_for_its_disk(
    tmp_path: Path, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with grown_cluster(tmp_path, ("n1", "n2")) as nodes:
        for cold_node in nodes:

            def attempt(self: Prefetcher, work: Callable[[], object]) -> None:
                work()
                raise WouldBlock

            chosen, before = cold_node.server.resources.prefetcher, disk.reads
            monkeypatch.setattr(Prefetcher, "attempt", attempt)
            monkeypatch.setattr(Prefetcher, "is_on", property(lambda self, chosen=chosen: self is chosen))
            peer = await Site(nodes, "vol").mount(nodes[1])
            directory = ino_of(await peer.change(mkdir=pb.MkDir(parent=peer.root, name=cold_node.name.encode(), mode=0o755)))
            assert ino_of(await peer.create(b"f", directory)) == ino_of(await peer.lookup(b"f", directory))
            assert disk.reads > before
        assert len(await digests(nodes)) == 1


@pytest.mark.full
@pytest.mark.needs("cgroups")
def test_prefetching_a_cold_state_avoids_most_page_faults_on_the_event_loop(tmp_path: Path) -> None:
    """Compare fault counts, because times are meaningless on a busy machine. `python -m bench.cold_state` reports the times."""
    rows, _ = cold_state.measure(tmp_path, 1_000_000, 4, 1000)
    print(cold_state.table(rows))
    waited = {(row.load, row.prefetches): row.loop_faults / row.cold_per_s for row in rows if row.cold_per_s}
    for load in ("lookups", "listings", "renames"):
        assert waited[load, True] < waited[load, False] / 10, load
