"""A chain of increments restores to the same bytes as a dump of its last snapshot, and costs in proportion to the changes."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
from core_world import World
from test_core_snapshot_machine import Run

from keelfs.admin.backup import backups, merging
from keelfs.admin.backup.backups import Backup
from keelfs.base.errors import ClientError
from keelfs.core import entry as e
from keelfs.core import keys, reads
from keelfs.core.entry import ROOT
from keelfs.core.inode.inode_flags import NODUMP
from keelfs.core.model import Ino, KeyChange, Limits
from keelfs.core.ops import repair
from keelfs.core.snapshots import catalog
from keelfs.core.snapshots.view import SnapshotView
from keelfs.metaserver.replica import backup_records, backup_state, tree_dump
from keelfs.objects.local_dir import LocalDir
from keelfs.protos import dump_frames
from keelfs.protos.dump_pb2 import Header


class Series:
    """The backups of a world. `reads` counts the keys that they have read."""

    def __init__(self, world: World, place: Path) -> None:
        self.world, self.store, self.reads = world, LocalDir(place), 0
        self.last: Backup | None = None

    def get(self, key: bytes, /) -> bytes | None:
        self.reads += 1
        return self.world.txn.get(key)

    def scan(self, prefix: bytes, /, after: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        for pair in self.world.txn.scan(prefix, after):
            self.reads += 1
            yield pair

    def begin(self) -> catalog.Snapshot:
        name = backup_state.snapshot_name(backups.new_name(0))
        made = self.world.serve(e.CreateSnapshot(self.world.root, name, ROOT, b"/", catalog.Scope.BACKUP))
        return catalog.known(self.world.txn, self.world.volume, made.first)

    def back_up(self, snapshot: catalog.Snapshot | None = None, pause: Callable[[], object] = bool) -> Backup:
        """Also compares the restored backup with a dump. Calls `pause` after each piece."""
        snapshot = snapshot or self.begin()
        view = SnapshotView(self.world.txn, snapshot)
        wanted = contents(tree_dump.file_of(view, Header(), reads.getattr(view, self.world.root)))
        since = (self.last.name, bytes.fromhex(self.last.position)) if self.last else ("", b"")
        pieces = backup_records.file_of(self, Header(), snapshot, *since)
        pieces = ((pause(), piece)[1] for piece in pieces)
        self.last = backups.save(self.store, "v", pieces, 0, snapshot.name.decode().removeprefix("backup-"), self.last)
        assert contents(merging.dump_of(self.store, self.last)) == wanted
        return self.last

    def interrupt(self, pieces: int) -> bool:
        """Lose the server after so many pieces; the next backup resumes. False if the backup was shorter."""
        with suppress(ClientError):
            self.back_up(pause=Mock(side_effect=[*[None] * pieces, ClientError("the server is gone")]))
            return False
        self.last = [None, *backups.unfinished(self.store, "v")][-1]
        return True


def contents(pieces: Iterator[bytes]) -> list[dump_frames.Frame]:
    return list(dump_frames.frames(io.BytesIO(b"".join(pieces)).read))[1:]


@pytest.mark.parametrize("seed", [0, 1, *[pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 40)]])
def test_a_restored_increment_equals_a_dump(seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if seed % 5 == 4:  # histories become vague
        monkeypatch.setattr("keelfs.core.snapshots.history.SPANS_MAX", 1)
    monkeypatch.setattr(backup_records, "_BATCH_BYTES", 1)
    run = Run(seed)
    world, draw, increments = run.world, run.random, 0
    series, kept = Series(world, tmp_path), list[int]()
    for _ in range(10 if seed < 2 else 30):
        for _ in range(draw.choice([1, 5, 20])):
            run.step()
        limits = draw.choice([None, Limits(draw.randrange(1 << 40, 1 << 41))])
        world.serve(e.SetQuota(world.volume, e.QUOTA_USER, draw.randrange(2), limits))
        world.serve(e.SetQuota(world.volume, e.QUOTA_DIRECTORY, run.place()[0], limits))
        snapshot = series.begin()
        for _ in range(draw.choice([0, 0, 5])):  # the volume changes before the snapshot is read
            run.step()
        if draw.random() < 0.1:  # the backup fails
            world.serve(e.DeleteSnapshot(world.volume, snapshot.number, ROOT))
            continue
        increments += bool(series.back_up(snapshot, lambda: draw.random() < 0.05 and run.step()).base)
        kept.append(snapshot.number)
        if len(kept) > 2:
            world.serve(e.DeleteSnapshot(world.volume, kept.pop(draw.randrange(2)), ROOT))
    assert increments > 3


def mkdir(world: World, parent: int, name: bytes) -> Ino:
    return world.inode_of(e.MkDir(Ino(parent), name, 0o755, 0, ROOT)).ino


def test_an_increment_costs_the_same_however_large_the_changed_directory_is(tmp_path: Path) -> None:
    costs = []
    for files in (10, 500):
        world = World()
        series, folder = Series(world, tmp_path / str(files)), mkdir(world, world.root, b"d")
        world.apply(*[e.Item(0, 0, 0, e.Create(folder, b"%d" % one, 0o644, 0, True, ROOT)) for one in range(files)])
        series.back_up()
        world.serve(e.Unlink(folder, b"3", ROOT))
        world.serve(e.Create(folder, b"new", 0o644, 0, True, ROOT))
        world.serve(e.Rename(world.root, b"d", world.root, b"moved", 0, ROOT))
        series.reads = 0
        assert series.back_up().size < 500
        costs.append(series.reads)
    assert costs[0] == costs[1]


def test_directories_leave_and_enter_backups(tmp_path: Path) -> None:
    world = World()
    series, outer, hidden = Series(world, tmp_path), mkdir(world, world.root, b"outer"), mkdir(world, world.root, b"hidden")
    inner = mkdir(world, outer, b"inner")
    mkdir(world, inner, b"old")
    series.back_up()
    for ops in (
        [e.SetFlags(hidden, NODUMP, ROOT)],
        [e.Rename(world.root, b"outer", hidden, b"outer", 0, ROOT), e.MkDir(inner, b"secret", 0o755, 0, ROOT)],
        [e.RmDir(inner, b"old", ROOT), e.RmDir(inner, b"secret", ROOT)],
        [e.Rename(hidden, b"outer", world.root, b"outer", 0, ROOT)],
    ):
        for op in ops:
            world.do(op)
        made = series.back_up()
        assert made.base
        stored = io.BytesIO(series.store.get(f"{made.start}r0"))
        assert not any(b"secret" in frame.message for frame in dump_frames.frames(stored.read, dump_frames.OF_RECORDS))
    world.do(e.SetFlags(hidden, 0, ROOT))
    assert not series.back_up().base
    assert series.back_up().base


def test_the_backup_after_a_repair_has_the_repair(tmp_path: Path) -> None:
    world = World()
    series, key = Series(world, tmp_path), keys.xattr(world.root, b"user.a")
    world.do(e.SetXattr(world.root, b"user.a", b"1", 0, ROOT))
    series.back_up()
    assert not world.serve(e.Repair((KeyChange(key, repair.digest(b"1"), b"2"),), ())).errno
    assert not series.back_up().base


def test_a_restore_names_the_missing_link_before_it_loads_anything(tmp_path: Path) -> None:
    series = Series(World(), tmp_path)
    first, second = series.back_up(), series.back_up()
    series.store.delete([f"{first.start}r0"])
    with pytest.raises(ClientError, match=f"{first.name} is damaged or missing"):
        next(merging.dump_of(series.store, second))


@pytest.fixture
def tiny_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backup_records, "_BATCH_BYTES", 1)
    monkeypatch.setattr(backups, "PART_BYTES", 400)


@pytest.mark.usefixtures("tiny_parts")
@pytest.mark.parametrize("seed", [0, 1, *[pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 60)]])
def test_a_backup_that_resumes_among_changes_equals_a_dump(seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backup_records, "_LEVELS_MAX", 1 if seed % 3 == 1 else 256)
    run, resumed = Run(seed), 0
    for attempt in range(4):
        series = Series(run.world, tmp_path / str(attempt))
        for _ in range(40):
            run.step()
        for _ in range(3):
            series.interrupt(run.random.randrange(10, 25))
            for _ in range(run.random.choice([0, 5])):
                run.step()
        resumed += series.back_up(pause=lambda: run.random.random() < 0.05 and run.step()).interruptions
        series.back_up()
    assert resumed or seed > 1


def interrupted_late(place: Path) -> Series:
    """After more than four of five directories."""
    world = World()
    for name in b"abcde":
        folder = mkdir(world, world.root, bytes([name]))
        world.apply(*[e.Item(0, 0, 0, e.Create(folder, b"%d" % one, 0o644, 0, True, ROOT)) for one in range(10)])
    series = Series(world, place)
    assert series.interrupt(110)
    return series


@pytest.mark.usefixtures("tiny_parts")
def test_a_backup_that_resumes_writes_only_the_rest_and_counts_as_a_full_one(tmp_path: Path) -> None:
    series = interrupted_late(tmp_path)
    made = series.back_up()
    assert (made.base, made.interruptions) == ("", 1)
    assert made.chain[1].size < made.size / 4
    assert backups.may_extend(made)
    backups.remove(series.store, "v", [made])
    assert not list(series.store.list("_backups/"))


@pytest.mark.usefixtures("tiny_parts")
def test_an_interrupted_link_that_has_lost_its_last_frames_is_not_restored(tmp_path: Path) -> None:
    series = interrupted_late(tmp_path)
    made = series.back_up()
    series.store.put(backups.part_keys("v", made.chain[0])[-1], [b""])
    with pytest.raises(ClientError, match=f"{made.chain[0].name} is damaged or missing"):
        next(merging.dump_of(series.store, made))


@pytest.mark.usefixtures("tiny_parts")
@pytest.mark.parametrize("removed", ["0", "unfinished"])
def test_a_backup_fails_if_the_attempt_that_it_continues_is_removed_meanwhile(tmp_path: Path, removed: str) -> None:
    series = interrupted_late(tmp_path)
    with pytest.raises(ClientError, match="was deleted"):
        series.back_up(pause=lambda: series.store.delete([f"{series.last.start}{removed}"]))
    assert not backups.find(series.store)


@pytest.mark.usefixtures("tiny_parts")
def test_a_server_that_ignores_the_position_makes_no_backup(tmp_path: Path) -> None:
    series = interrupted_late(tmp_path)
    pieces = backup_records.file_of(series, Header(), series.begin(), series.last.name)
    with pytest.raises(ClientError, match="cannot resume"):
        backups.save(series.store, "v", pieces, 0, backups.new_name(0), series.last)
