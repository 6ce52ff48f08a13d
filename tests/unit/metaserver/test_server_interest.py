"""Invariant L11: every stream that may have cached what an entry changes is notified, unless it made the change itself.

For each stream, the model caches everything that the stream has read until it is invalidated. After each operation, all cached
values must match the state.
"""

from __future__ import annotations

import asyncio
import contextlib

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keelfs.core import entry as ops
from keelfs.core import reads
from keelfs.core.errors import FsError
from keelfs.core.snapshots.catalog import slot_of
from keelfs.core.snapshots.namespace import list_of, number_in
from keelfs.core.tree import directory as entries
from keelfs.metaserver.session.acknowledgements import Acknowledgements
from keelfs.metaserver.session.cache_interest import CacheInterest
from keelfs.metaserver.session.open_files import OpenFiles
from tests.kit.budget import Budget
from tests.kit.servers.bare_stream import bare_stream
from tests.unit.metaserver.instant_log import Bench

NAMES = (b"a", b"b", b"c")
UNWATCHED = ("mtime_ns", "ctime_ns", "version", "next_cookie")  # of a busy directory
READS = st.tuples(
    st.sampled_from(["getattr", "lookup", "readdir", "pages", "rejoin"]),
    st.integers(0, 2),
    st.integers(0, 4),
    st.sampled_from(NAMES),
)
CHANGES = st.tuples(
    st.sampled_from(["create", "mkdir", "unlink", "rmdir", "link", "rename", "exchange", "chmod", "write", "xattr", "rmr"]),
    st.integers(0, 2),
    st.integers(0, 4),
    st.sampled_from(NAMES),
    st.integers(0, 4),
    st.sampled_from(NAMES),
)


class Reader:
    """A stream and what its client caches."""

    def __init__(self, world, number):
        self.world = world
        self.session = number
        self.stream = bare_stream(volume=world.bench.volume.id, session=number)
        self.stream.lagging_times = bool(number % 3)
        self.attrs = {}  # ino -> Inode
        self.entries = {}  # (parent, name) -> ino or None
        self.known = {}  # `attrs` before the latest answer
        self.pages = {}  # ino -> data_version
        self.busy = set()  # the directories whose cached times are not watched
        self.parents = {}  # by inode, as last seen
        world.interest.join(self.stream)

    def getattr(self, ino, _name):
        inode = reads.getattr(self.world.bench.store, ino)
        self.world.interest.saw(self.stream, inode)
        self.attrs[ino] = inode

    def pages_of(self, ino, _name):
        self.getattr(ino, _name)
        if not self.attrs[ino].is_dir:  # a directory's data_version is its generation
            self.pages[ino] = self.attrs[ino].data_version

    def lookup(self, parent, name):
        directory = reads.getattr(self.world.bench.store, parent)
        try:
            inode = reads.lookup(self.world.bench.store, parent, name)
        except FsError:
            inode = None
        if not directory.is_dir:
            return
        self.world.interest.saw_name(self.stream, parent, name, inode)
        self.entries[parent, name] = inode and inode.ino
        if inode is not None:
            self.attrs[inode.ino] = inode

    def readdir(self, ino, _name):
        page = reads.readdir(self.world.bench.store, ino, 0, 100, True)
        self.world.interest.saw(self.stream, page.directory)
        linked = [entry.inode.ino for entry in page.entries if entry.inode.parent != ino]
        self.world.interest.saw_listing(self.stream, ino, linked)
        self.attrs[ino] = page.directory
        for name in NAMES:
            self.entries[ino, name] = None
        for entry in page.entries:
            self.entries[ino, entry.name] = entry.inode.ino
            self.attrs[entry.inode.ino] = entry.inode

    def cache_own_change(self, op, result):
        """Update the cache from the answer to the client's own change: drop the affected names, and keep the
        returned inodes.
        """
        for directory, name in affected_names(op):
            self.entries.pop((directory, name), None)
        for inode in (result.inode, result.parent, result.parent2, result.other):
            if inode is not None:
                self.attrs[inode.ino] = inode
                if inode.ino in self.pages:
                    self.pages[inode.ino] = inode.data_version
                if not inode.nlink:
                    self.attrs.pop(inode.ino)
        if isinstance(op, ops.Create | ops.MkDir):
            self.entries[op.parent, op.name] = result.inode.ino

    def rejoin(self, _ino, _name):
        """The stream breaks; the next one begins with nothing cached."""
        self.world.interest.leave(self.stream)
        self.__init__(self.world, self.session)

    def apply_invalidations(self):
        self.parents.update({ino: inode.parent for ino, inode in self.attrs.items()})
        # An answer makes the times exact again, unless a BusyDirectory comes with it.
        self.busy = {ino for ino in self.busy if self.attrs.get(ino) is self.known.get(ino)}
        self.known = dict(self.attrs)
        for note in self.stream.frame.notifications:
            if note.HasField("busy_directory"):
                self.busy.add(note.busy_directory.ino)
            elif note.HasField("watch_ended"):
                self.forget(note.watch_ended.ino, note.watch_ended.entries)
            elif note.HasField("inval_inode"):
                self.attrs.pop(note.inval_inode.ino, None)
                if note.inval_inode.data:
                    self.pages.pop(note.inval_inode.ino, None)
            else:
                self.entries.pop((note.inval_entry.parent, note.inval_entry.name), None)
        self.stream.gather()

    def forget(self, ino, with_entries):
        for dropped in [ino, *(child for child, parent in self.parents.items() if with_entries and parent == ino)]:
            self.attrs.pop(dropped, None)
            self.pages.pop(dropped, None)
        self.entries = {place: child for place, child in self.entries.items() if not (with_entries and place[0] == ino)}

    def check(self):
        store = self.world.bench.store
        for (parent, name), ino in self.entries.items():
            if not exists(store, parent):
                continue
            dentry = entries.find(store, parent, name)
            assert (dentry and dentry.ino) == ino, f"stream {self.session} has a stale entry {parent}/{name!r}"
        for ino, inode in self.attrs.items():
            if not exists(store, ino):
                continue
            current = reads.getattr(store, ino)
            if ino in self.busy:
                current = current._replace(**{field: getattr(inode, field) for field in UNWATCHED})
            assert current == inode, f"stream {self.session} has stale attributes of {ino}"
        for ino, version in self.pages.items():
            if exists(store, ino) and (current := reads.getattr(store, ino)).nlink:
                assert current.data_version == version, f"stream {self.session} has stale pages of {ino}"


def exists(store, ino):
    """Return whether the inode exists.

    A deleted inode needs no invalidation: no name resolves to it, and its number is never reused.
    """
    try:
        reads.getattr(store, ino)
    except FsError:
        return False
    return True


def affected_names(op):
    match op:
        case ops.Rename():
            return [(op.parent, op.name), (op.parent2, op.name2)]
        case ops.SetAttr() | ops.CommitSlices() | ops.SetXattr():
            return []
        case _:
            return [(op.parent, op.name)]


class World:
    def __init__(self, bench, watches_max):
        self.bench = bench
        self.interest = CacheInterest(watches_max, Acknowledgements(lambda: bench.now_s, lambda stream: None), OpenFiles())
        self.inodes = [bench.volume.root]
        bench.state.observers.add(self.interest)

    def op(self, kind, a, name, b, name2):
        a, b = self.inodes[a % len(self.inodes)], self.inodes[b % len(self.inodes)]
        cred = ops.ROOT
        return {
            "create": lambda: ops.Create(a, name, 0o644, 0, False, cred),
            "mkdir": lambda: ops.MkDir(a, name, 0o755, 0, cred),
            "unlink": lambda: ops.Unlink(a, name, cred),
            "rmdir": lambda: ops.RmDir(a, name, cred),
            "link": lambda: ops.Link(b, a, name, cred),
            "rename": lambda: ops.Rename(a, name, b, name2, 0, cred),
            "exchange": lambda: ops.Rename(a, name, b, name2, ops.RENAME_EXCHANGE, cred),
            "rmr": lambda: ops.RemoveTree(a, name, True, cred),
            "chmod": lambda: ops.SetAttr(a, ops.SetAttrValid.MODE, 0o700, 0, 0, 0, 0, 0, 0, cred),
            "write": lambda: ops.SetAttr(a, ops.SetAttrValid.SIZE, 0, 0, 0, 4096 + b, 0, 0, 0, cred),
            "xattr": lambda: ops.SetXattr(a, b"user.x", name2 * int(b), 0, cred),
        }[kind]()


#: The first steps of every run, so that short runs are useful: two directories and two files, which one stream reads.
START = [
    ("mkdir", 1, 0, b"b", 0, b"a"),
    ("mkdir", 1, 0, b"c", 0, b"a"),
    ("create", 1, 0, b"a", 0, b"a"),
    ("create", 1, 1, b"a", 0, b"a"),
    ("readdir", 0, 0, b"a"),
    ("readdir", 0, 1, b"a"),
    ("pages", 0, 3, b"a"),
    ("pages", 0, 4, b"a"),
]


async def run(steps, watches_max, trash_days=0):
    bench = Bench()
    await bench.make_volume()
    if trash_days:
        await bench.writes.call(ops.SetVolume(bench.volume.id, f'{{"trash_days":{trash_days}}}'))
    world = World(bench, watches_max)
    readers = [Reader(world, await bench.open_session()) for _ in range(3)]
    for step in [*START, *steps]:
        bench.now_s += 0.25
        if len(step) == 4:
            kind, reader_index, at, name = step
            method = {"pages": "pages_of"}.get(kind, kind)
            with contextlib.suppress(FsError):
                getattr(readers[reader_index], method)(world.inodes[at % len(world.inodes)], name)
            readers[reader_index].apply_invalidations()
            continue
        kind, reader_index, *rest = step
        author = readers[reader_index]
        op = world.op(kind, rest[0], rest[1], rest[2], rest[3])
        result = await bench.change(author.session, op)
        if result.errno:
            continue
        author.cache_own_change(op, result)
        if kind == "rmr":
            while (await bench.writes.call(ops.Sweep(bench.volume.id, 2, (), 1 << 62))).count:
                pass
        if isinstance(op, ops.Create | ops.MkDir) and result.inode.ino not in world.inodes:
            world.inodes.append(result.inode.ino)
        for directory, _ in result.arrivals:
            if directory.ino not in world.inodes:
                world.inodes.append(directory.ino)  # later steps may read the trash too
        for reader in readers:
            reader.apply_invalidations()
        for reader in readers:
            reader.check()


@pytest.mark.full
@pytest.mark.budget(full_s=15)
def test_random_reads_and_changes_leave_no_client_with_stale_metadata(budget: Budget) -> None:
    @settings(max_examples=100)
    @given(st.lists(READS | CHANGES | CHANGES, min_size=10, max_size=40))
    def check(steps):
        asyncio.run(run(steps, 1000))

    budget.run_property(check)


@pytest.mark.budget(full_s=5)
def test_no_stream_keeps_stale_metadata_when_the_watch_limit_is_exceeded(budget: Budget) -> None:
    @settings(max_examples=30)
    @given(st.lists(READS | CHANGES, max_size=30))
    def check(steps):
        asyncio.run(run(steps, 2))

    budget.run_property(check)


@pytest.mark.budget(full_s=5)
def test_no_stream_keeps_stale_metadata_of_the_trash(budget: Budget) -> None:
    @settings(max_examples=30)
    @given(st.lists(READS | CHANGES, max_size=20))
    def check(steps):
        asyncio.run(run(steps, 1000, trash_days=1))

    budget.run_property(check)


@pytest.mark.parametrize(
    "steps",
    [
        # pages are kept while the attributes are dropped, and the file is written in a directory nobody else has read
        [("rename", 1, 1, b"a", 2, b"a"), ("write", 1, 4, b"a", 0, b"a")],
        # a file with two names is found by one, and changed by its number
        [("link", 1, 0, b"x", 4, b"a"), ("rejoin", 0, 0, b"a"), ("lookup", 0, 1, b"a"), ("chmod", 1, 4, b"a", 0, b"a")],
        # a file with two names loses the name by which it was found, and is then changed
        [("link", 1, 2, b"x", 4, b"a"), ("unlink", 1, 1, b"a", 0, b"a"), ("write", 1, 4, b"a", 0, b"a")],
        # replaced by a rename, with another name left
        [("link", 1, 2, b"x", 4, b"a"), ("rename", 1, 0, b"a", 1, b"a"), ("write", 1, 4, b"a", 0, b"a")],
        # a file has another name outside of a tree that is removed
        [("link", 1, 0, b"x", 4, b"a"), ("pages", 0, 4, b"a"), ("rmr", 1, 0, b"b", 0, b"a")],
        # both sides of an exchange have a new directory
        [("exchange", 1, 0, b"a", 1, b"a"), ("chmod", 1, 3, b"a", 0, b"a"), ("write", 1, 4, b"a", 0, b"a")],
    ],
)
async def test_no_stream_keeps_stale_metadata_in_link_and_rename_edge_cases(steps):
    await run(steps, 1000)


async def test_enabling_the_trash_invalidates_the_root():
    bench = Bench()
    await bench.make_volume()
    world = World(bench, 10)
    reader = Reader(world, await bench.open_session())
    reader.getattr(bench.volume.root, b"")
    bench.now_s += 1
    await bench.writes.call(ops.SetVolume(bench.volume.id, '{"trash_days":1}'))
    reader.apply_invalidations()
    reader.check()
    assert not reader.attrs


async def test_a_stream_is_not_notified_of_its_own_change_and_leaves_no_watches():
    bench = Bench()
    await bench.make_volume()
    world = World(bench, 10)
    reader = Reader(world, await bench.open_session())
    reader.readdir(bench.volume.root, b"")
    await bench.change(reader.session, world.op("create", 0, b"a", 0, b"a"))
    assert not reader.stream.frame.notifications
    assert world.interest.watches == 1
    world.interest.leave(reader.stream)
    assert world.interest.watches == 0


async def test_a_sweep_ends_the_watches_on_what_it_deletes():
    bench = Bench()
    await bench.make_volume()
    world = World(bench, 10)
    reader = Reader(world, await bench.open_session())
    directory = (await bench.change(reader.session, world.op("mkdir", 0, b"d", 0, b""))).inode
    file = (await bench.change(reader.session, ops.Create(directory.ino, b"f", 0o644, 0, False, ops.ROOT))).inode
    world.interest.watch_inode(reader.stream, file.ino)
    await bench.change(reader.session, world.op("rmr", 0, b"d", 0, b""))
    assert world.interest.watches == 3
    await bench.writes.call(ops.Sweep(bench.volume.id, 10, (), 1 << 62))
    assert world.interest.watches == 1


async def test_a_deleted_snapshot_and_its_directory_leave_no_watches():
    bench = Bench()
    await bench.make_volume()
    world = World(bench, 10)
    reader = Reader(world, await bench.open_session())
    directory = (await bench.change(reader.session, world.op("mkdir", 0, b"d", 0, b""))).inode
    snapshot = (await bench.writes.call(ops.CreateSnapshot(directory.ino, b"s", ops.ROOT))).first
    world.interest.saw_listing(reader.stream, list_of(directory.ino), [number_in(slot_of(snapshot), directory.ino)])
    assert world.interest.watches == 4
    await bench.writes.call(ops.DeleteSnapshot(bench.volume.id, snapshot, ops.ROOT))
    assert world.interest.watches == 3
    await bench.change(reader.session, world.op("rmr", 0, b"d", 0, b""))
    while (await bench.writes.call(ops.Sweep(bench.volume.id, 10, (), 1 << 62))).count:
        pass
    assert world.interest.watches == 1


async def test_watches_of_a_stream_that_ended_do_not_pass_to_the_next():
    bench = Bench()
    await bench.make_volume()
    world = World(bench, 10)
    first, other = Reader(world, await bench.open_session()), Reader(world, await bench.open_session())
    first.readdir(bench.volume.root, b"")
    world.interest.leave(first.stream)
    successor = Reader(world, await bench.open_session())
    assert successor.stream.slot == first.stream.slot
    await bench.change(other.session, world.op("create", 0, b"a", 0, b"a"))
    assert not successor.stream.frame.notifications


def test_a_frame_contains_no_duplicate_invalidations():
    stream = bare_stream()
    for data in (False, False, True, False, True):
        stream.notify_inode(5, data)
    stream.notify_inode(6, True)
    sent = [(n.inval_inode.ino, n.inval_inode.data) for n in stream.frame.notifications]
    assert sent == [(5, False), (5, True), (6, True)]
    stream.cut()
    stream.notify_inode(5, True)
    assert len(stream.frame.notifications) == 1


def test_a_snapshot_mount_needs_only_one_watch_for_all_inodes():
    interest, stream = CacheInterest(100, Acknowledgements(float, pytest.fail), OpenFiles()), bare_stream(volume=1)
    stream.snapshot = slot = 7
    interest.join(stream)
    for ino in range(2, 50):
        interest.watch_inode(stream, number_in(slot, ino))
    assert interest.count(stream) == 1
