"""A mirror whose store gets the data below one directory: whatever is moved, linked and copied about, all that lies there is
told to whoever copies."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keelfs.core import codec, keys, reads
from keelfs.core import entry as e
from keelfs.core.cluster import mirror
from keelfs.core.cluster.chosen import Chosen, Coverage, directories, of_volume
from keelfs.core.data import extents
from keelfs.core.entry import ROOT, Item
from keelfs.core.errors import FsError
from keelfs.core.model import CopiedRange
from keelfs.metaserver.mirror.mirror_store import Copying
from keelfs.metaserver.replica.observers import Observers
from keelfs.metaserver.replica.slices_in_use import pieces
from keelfs.protos.changelog_pb2 import CopyReport
from tests.kit.core.core_world import World

NAMES = (b"a", b"b", b"c")
SIZE = 100


class Site:
    """A world that is a mirror, too, which copies what is below /chosen, and what whoever copies was told."""

    def __init__(self) -> None:
        self.world = World()
        self.chosen = self.made(e.MkDir(self.world.root, b"chosen", 0o755, 0, ROOT))
        store = mirror.MirrorStoreRecord("file:///own", 1, 1, whole=True, only=(f"vol/{self.chosen}",))
        self.world.txn.put(keys.MIRROR, mirror.encode(mirror.Mirror(1, bytes(16), 1, "id", "host:1", store=store)))
        self.copying = Copying(self.world.txn, None, None, 1)  # type: ignore[arg-type]
        self.position = self.copying.arrived(0).position
        self.copied: set[int] = set()
        self.looks = 0
        self.next = 1
        self.world.do(e.AllocateIds(e.SLICE_IDS, 100_000))

    def made(self, op: Any) -> Any:
        inode = self.world.do(op).inode
        assert inode is not None
        return inode.ino

    def write(self, ino: Any) -> Any:
        self.next += 1
        return e.CommitSlices(ino, (e.NewSlice(0, self.next * SIZE, self.next, SIZE, 0, SIZE),), 0, False)

    def record(self, *changes: Any) -> None:
        """Records that are in one entry of the mirror's log: all are applied before they are told."""
        self.tell([(op, self.world.do(op)) for op in changes])

    def tell(self, applied: list[tuple[Any, e.Result]]) -> None:
        items = [Item(self.world.session, 0, 0, op) for op, _ in applied]
        Observers(each_entry=[self.copying.observe]).notify(items, [result for _, result in applied])

    def copy(self) -> None:
        told = self.copying.arrived(self.position)
        self.position = told.position
        if told.missed:
            self.looks += 1
            self.copied |= self.listed()
        else:
            self.copied |= set(told.slices)

    def listed(self) -> set[int]:
        """What a full scan copies."""
        view: Any = SimpleNamespace(get=self.world.txn.get, scan=self.world.txn.scan, index=self.world.index)
        found = pieces(view, view.index, copies=True)
        return {one for piece in found for one, volume in zip(piece.used, piece.volumes, strict=True) if volume}

    def below(self, top: Any) -> set[int]:
        """The slices of all files below a directory, found by walking down."""
        found: set[int] = set()
        for _, value in self.world.txn.scan(keys.dentries(top)):
            ino = codec.decode_dentry(value).ino
            chunks = [chunk for _, chunk in self.world.txn.scan(keys.chunks(ino))]
            found |= self.below(ino) | {one.slice for chunk in chunks for one in extents.slices(chunk)}
        return found


def a_change(site: Site, chance: random.Random) -> Any:
    """Something between the root, two directories and the chosen one."""
    world = site.world
    places = [world.root, site.chosen]
    for top in tuple(places):
        for name in NAMES:
            try:
                found = reads.resolve(world.txn, top, name)
            except FsError:
                continue
            places += [found.ino] if found.is_dir else []
    parent, other = chance.choice(places), chance.choice(places)
    name, name2 = chance.choice(NAMES), chance.choice(NAMES)
    try:
        here: Any = reads.resolve(world.txn, parent, name).ino
        there: Any = reads.resolve(world.txn, other, name2).ino
    except FsError:
        here = there = None
    ops = [
        e.Create(parent, name, 0o644, 0, False, ROOT),
        e.MkDir(parent, name, 0o755, 0, ROOT),
        e.Rename(parent, name, other, name2, chance.choice([0, 0, e.RENAME_EXCHANGE]), ROOT),
        e.Unlink(parent, name, ROOT),
    ]
    if here is not None:
        ops += [
            site.write(here),
            site.write(here),
            e.Link(here, other, name2 + b"2", ROOT),
            e.CopyRange(here, 0, there, 0, 10**6),
        ]
    return chance.choice(ops)


@pytest.mark.full
@given(st.integers(0, 10**9))
def test_what_lies_below_the_directory_is_always_copied(seed: int) -> None:
    chance, site, kept = random.Random(seed), Site(), set[int]()
    for _ in range(40):
        changes = []
        for _ in range(chance.choice([1, 1, 3])):
            op = a_change(site, chance)
            if chance.random() < 0.1:
                op = e.CreateSnapshot(chance.choice([site.world.root, site.chosen]), b"%d" % site.world.index, ROOT)
            changes.append((op, result := site.world.do(op)))
            if isinstance(op, e.CreateSnapshot) and not result.errno:
                kept |= site.below(site.chosen)
        site.tell(changes)
        if chance.random() < 0.5:
            site.copy()
            assert site.below(site.chosen) | kept <= site.copied
    assert kept <= site.listed()


@pytest.mark.parametrize("way_out", ["file", "directory", "link", "removal"])
@pytest.mark.parametrize("way_in", ["write", "rename"])
def test_what_only_a_snapshot_has_below_the_directory_is_copied_and_nothing_else(way_in: str, way_out: str) -> None:
    site = Site()
    root, folder = site.world.root, site.made(e.MkDir(site.chosen, b"d", 0o755, 0, ROOT))
    other = site.made(e.Create(root, b"other", 0o644, 0, True, ROOT))
    file = site.made(e.Create(folder if way_in == "write" else root, b"f", 0o644, 0, True, ROOT))
    site.record(site.write(other))
    comes = site.write(file)
    if way_in == "rename":
        site.record(comes)
        comes = e.Rename(root, b"f", folder, b"f", 0, ROOT)
    linked = [e.Link(file, root, b"second", ROOT)] if way_out == "link" else []
    leaves = {
        "file": [e.Rename(folder, b"f", root, b"f", 0, ROOT)],
        "directory": [e.Rename(site.chosen, b"d", root, b"d", 0, ROOT)],
        "link": [e.Unlink(folder, b"f", ROOT)],
        "removal": [e.Unlink(folder, b"f", ROOT), e.Reap((file,), 10), e.RmDir(site.chosen, b"d", ROOT)],
    }[way_out]
    emptied = e.SetAttr(other, e.SetAttrValid.SIZE, 0, 0, 0, 0, 0, 0, 0, ROOT)
    site.record(comes, *linked, e.CreateSnapshot(root, b"v1", ROOT), *leaves, emptied)
    site.copy()
    assert (site.below(site.chosen), site.below(root) - {3}) == (set(), set())
    assert (site.world.txn.get(keys.inode(file)) is None) == (way_out == "removal")
    assert site.copied == site.listed() == {3}


def test_other_files_are_copied_when_they_are_moved_there_and_not_before() -> None:
    site = Site()
    root = site.world.root
    file, other = (site.made(e.Create(root, name, 0o644, 0, True, ROOT)) for name in (b"f", b"other"))
    folder = site.made(e.MkDir(root, b"d", 0o755, 0, ROOT))
    inner = site.made(e.Create(folder, b"inner", 0o644, 0, True, ROOT))
    site.record(site.write(file), site.write(file), site.write(other), site.write(inner))
    site.copy()
    assert not site.copied
    site.record(e.Rename(root, b"f", site.chosen, b"f", 0, ROOT))
    site.copy()
    assert (site.copied, site.looks) == ({2, 3}, 0)
    site.record(e.Rename(site.chosen, b"f", site.chosen, b"g", 0, ROOT))
    assert not site.copying.arrived(site.position).slices  # it was there before
    site.record(e.Rename(root, b"chosen", root, b"another name", 0, ROOT))
    site.record(e.Rename(root, b"d", site.chosen, b"d", 0, ROOT))
    site.copy()
    assert (site.copied, site.looks) == ({2, 3, 5}, 1)


def test_after_the_source_has_moved_its_data_everything_is_looked_at() -> None:
    site = Site()
    volume = 1
    site.record(e.SetVolume(volume, '{"store_lost":"no \\"store\\" there"}'))
    site.copy()
    assert site.looks == 0
    site.record(e.SetVolume(volume, '{"store":"file:///new","far_store":"file:///old"}'))
    site.copy()
    assert site.looks == 1


def test_a_choice() -> None:
    only = ("one", "two/5", "two/6")
    assert [of_volume(only, name) for name in ("one", "two", "three")] == [Coverage.ALL, Coverage.SOME, Coverage.NONE]
    assert of_volume((), "any") is Coverage.ALL
    assert directories(only) == {"two/5": 5, "two/6": 6}
    with pytest.raises(ValueError, match="invalid literal"):
        directories(("two/dir",))


def test_what_has_no_name_or_is_gone_is_below_nothing() -> None:
    site = Site()
    wanted = Chosen(site.world.txn, (f"vol/{site.chosen}",))
    assert wanted.has_directory(site.chosen)
    assert not wanted.has_directory(site.world.root)
    assert not wanted.has_directory(10**6)
    nameless = site.world.do(e.TmpFile(site.chosen, 0o644, 0, ROOT)).inode
    assert nameless is not None
    assert not wanted.has(nameless)


def test_a_pack_is_copied_once_if_any_of_its_files_is_chosen() -> None:
    site = Site()
    parents = (site.world.root, site.chosen, site.chosen)
    files = [site.made(e.Create(parent, name, 0o644, 0, True, ROOT)) for parent, name in zip(parents, NAMES, strict=True)]
    for at, ino in enumerate(files):
        site.record(e.CommitSlices(ino, (e.NewSlice(0, 0, 7, SIZE, at, 1, joins=at > 0),), 0, False))
    site.record(e.Repack(8, 3, (CopiedRange(7, 0, 3, 0),), tuple((ino, 0) for ino in files)))
    site.record(e.Repack(9, 1, (CopiedRange(8, 0, 1, 0),), ((files[0], 0),)))
    told = site.copying.arrived(site.position)
    assert (told.slices, told.sizes) == ([7, 8], [SIZE, 3])


def test_a_batch_brings_the_slices_of_its_chosen_files() -> None:
    site = Site()
    first = site.world.do(e.AllocateIds(e.INODE_IDS, 3)).first
    places = enumerate(zip((site.world.root, site.chosen, site.chosen), NAMES, strict=True))
    files = [
        e.CreateFile(parent, name, 0o644, 0, ROOT, first + at, 0, 0, 0, e.NewSlice(0, 0, 7 + at, SIZE, 0, SIZE))
        for at, (parent, name) in places
    ]
    site.record(e.Run(tuple(files), (0, 0, 0)))
    assert site.copying.arrived(site.position).slices == [8, 9]


async def test_a_copying_process_that_hangs_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keelfs.metaserver.mirror.mirror_store.STALLED_S", -1)
    site = Site()
    current = mirror.find(site.world.txn)
    assert current is not None
    assert "has not reported for" in site.copying.trouble(current)
    for position, is_stalled in ((current, False), (current._replace(index=2), True), (current._replace(index=3), True)):
        await site.copying.report(CopyReport(store="file:///own"))
        assert not site.copying.trouble(position)
        assert ("no progress" in site.copying.trouble(position)) == is_stalled
