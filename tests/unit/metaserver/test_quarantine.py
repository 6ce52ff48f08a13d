"""An operation that hits damage makes its volume read-only, and affects no other volume. Replicas and mirrors stay
identical.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from keelfs.core import entry as ops
from keelfs.core import invariants, keys, machine, quarantine, reads
from keelfs.core.chain import NO_DIGEST
from keelfs.core.cluster import mirror
from keelfs.core.entry import ROOT, Entry, Item, MirrorRecord, Result
from keelfs.core.errors import CorruptState
from keelfs.core.repair import plan, steps
from keelfs.core.volumes import NEW
from keelfs.metaserver.replica import waivers
from keelfs.metaserver.replica.applier import Applier, EntryFailed, Proposal
from keelfs.metaserver.store.layered import LayeredStore
from tests.kit.state_in_memory import MemoryStore

ONE, TWO = 1, 2


class Cluster:
    """Two replicas that apply the same entries: one in memory, and a layered one that checkpoints after each entry.

    They have the volumes `one` and `two`, each with a session whose ID equals the volume's number.
    """

    def __init__(self, directory: Path, waived: tuple[int, ...] = ()) -> None:
        directory.mkdir(exist_ok=True)
        self.layered = LayeredStore.open(directory / "state")
        self.stores: tuple[LayeredStore | MemoryStore, ...] = (MemoryStore(), self.layered)
        self.appliers = [Applier(store, waived=waived) for store in self.stores]
        self.log: list[tuple[Entry, bytes]] = []
        self.seqs = {ONE: 0, TWO: 0}
        for name in ("one", "two"):
            self.serve(0, ops.CreateVolume(name, "{}", 0, 0, 0o755))
        self.roots = {number: reads.volume(self.stores[0], number).root for number in (ONE, TWO)}
        for number in (ONE, TWO):
            self.serve(number, ops.OpenSession(number, self.roots[number], b"secret", "test"))

    def apply(self, volume: int, *items: Item) -> list[Result]:
        index = self.stores[0].index_applied + 1
        hint = Proposal(index * 1000, items, volume)
        results = [applier.apply(index, 1, b"", hint) for applier in self.appliers]
        assert results[0] == results[1]
        assert self.stores[0].digest == self.stores[1].digest
        self.layered.checkpoint()
        self.log.append((Entry(index, *hint), self.stores[0].digest))
        return list(results[0])

    def serve(self, volume: int, op: Any) -> Result:
        return self.apply(volume, Item(0, 0, 0, op))[0]

    def item(self, volume: int, op: Any) -> Item:
        self.seqs[volume] += 1
        return Item(volume, self.seqs[volume], 0, op)

    def do(self, volume: int, *operations: Any) -> list[Result]:
        return self.apply(volume, *[self.item(volume, op) for op in operations])

    def create(self, volume: int, name: bytes) -> ops.Create:
        return ops.Create(self.roots[volume], name, 0o644, 0, False, ROOT)

    def damage(self, change: Callable[[LayeredStore | MemoryStore], None]) -> None:
        """Apply the same damage to all replicas, as a deterministic bug would."""
        index = self.stores[0].index_applied + 1
        for store in self.stores:
            change(store)
            store.mark_applied(index)

    def state(self) -> dict[bytes, bytes]:
        states = [dict(store.full_scan()) for store in self.stores]
        assert states[0] == states[1]
        return states[0]

    def repair(self) -> plan.RepairPlan:
        repair_plan = plan.plan(self.stores[0])
        for step in steps.steps(repair_plan.changes):
            assert not self.serve(0, step).errno
        return repair_plan


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    replicas = Cluster(tmp_path)
    yield replicas
    replicas.layered.close()


def lose_inode(cluster: Cluster, name: bytes) -> None:
    ino = reads.lookup(cluster.stores[0], cluster.roots[ONE], name).ino
    cluster.damage(lambda store: store.delete(keys.inode(ino)))


def test_a_damaged_volume_becomes_read_only_and_the_others_stay_writable(cluster: Cluster) -> None:
    cluster.do(ONE, cluster.create(ONE, b"lost"), cluster.create(ONE, b"whole"))
    lose_inode(cluster, b"lost")
    unlink = ops.Unlink(cluster.roots[ONE], b"lost", ROOT)
    before, failed, after = cluster.do(ONE, cluster.create(ONE, b"before"), unlink, cluster.create(ONE, b"after"))
    assert (before.errno, failed.errno, after.errno) == (0, errno.EIO, errno.EROFS)
    assert "keelfs fsck" in failed.detail
    assert "keelfs fsck" in after.detail
    assert cluster.do(ONE, cluster.create(ONE, b"later"))[0].errno == errno.EROFS
    assert not cluster.do(TWO, cluster.create(TWO, b"free"))[0].errno
    quarantines = dict(quarantine.all_quarantines(cluster.stores[0]))
    assert quarantines.keys() == {ONE}
    assert quarantines[ONE].reason == "unlink"
    assert [name for name, *_ in reads.readdir(cluster.stores[0], cluster.roots[ONE], 0, 10).entries] == [
        b"lost",
        b"whole",
        b"before",
    ]


def test_a_resent_operation_gets_its_first_result_in_quarantine(cluster: Cluster) -> None:
    again = cluster.item(ONE, cluster.create(ONE, b"again"))
    cluster.do(ONE, cluster.create(ONE, b"lost"))
    [first] = cluster.apply(ONE, again)
    lose_inode(cluster, b"lost")
    cluster.do(ONE, ops.Unlink(cluster.roots[ONE], b"lost", ROOT))
    assert cluster.apply(ONE, again) == [first._replace(again=True)]


def test_a_repair_lifts_the_quarantine(cluster: Cluster) -> None:
    cluster.do(ONE, cluster.create(ONE, b"lost"))
    lose_inode(cluster, b"lost")
    cluster.do(ONE, ops.Unlink(cluster.roots[ONE], b"lost", ROOT))
    repair_plan = cluster.repair()
    assert 44 in {violation.number for violation in repair_plan.found}
    assert not repair_plan.left
    assert not invariants.check(cluster.stores[0])
    assert not cluster.do(ONE, ops.Unlink(cluster.roots[ONE], b"lost", ROOT))[0].errno


def test_a_failure_while_writing_accounts_rolls_back_the_operation(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> bytes:
        raise AssertionError("made to fail at the end of an entry")

    before = cluster.state()
    with monkeypatch.context() as patched:
        patched.setattr("keelfs.core.codec.encode_usage", fail)  # after the volume's own account is written
        assert [result.errno for result in cluster.do(ONE, cluster.create(ONE, b"x"))] == [errno.EIO]
    after = cluster.state()
    assert {key for key in before.keys() | after.keys() if before.get(key) != after.get(key)} == {
        keys.TIME,
        keys.quarantine(ONE),
    }


def test_sessions_of_a_damaged_volume_can_be_opened_and_closed(cluster: Cluster) -> None:
    [created] = cluster.do(ONE, cluster.create(ONE, b"locked"))
    assert created.inode is not None
    lock = ops.SetLock(created.inode.ino, 1, ops.LOCK_FLOCK, 1, 0, 2**63 - 1, 7)
    assert not cluster.do(ONE, lock)[0].errno
    ino = created.inode.ino
    cluster.damage(lambda store: store.put(keys.locks(ino, ops.LOCK_FLOCK), b"noise"))
    opened = cluster.serve(ONE, ops.OpenSession(ONE, cluster.roots[ONE], b"secret", "other"))
    assert not opened.errno
    closed = cluster.serve(ONE, ops.CloseSession(ONE, True))
    assert (closed.errno, closed.count) == (0, 1)
    assert reads.session(cluster.stores[0], ONE) is None
    assert cluster.serve(ONE, ops.CloseSession(opened.first, False)).count == 1
    assert cluster.repair().left == []
    assert not invariants.check(cluster.stores[0])


def test_a_damaged_volume_can_be_destroyed(cluster: Cluster) -> None:
    cluster.do(ONE, cluster.create(ONE, b"file"))
    cluster.damage(lambda store: store.put(keys.quarantine(ONE), quarantine.encode(quarantine.Quarantine(9, 9, "test"))))
    while cluster.serve(ONE, ops.DestroyVolume(ONE, 100)).count:
        pass
    assert not [key for key in cluster.state() if key.startswith(keys.QUARANTINE)]


def test_a_failed_volume_creation_quarantines_no_volume(cluster: Cluster) -> None:
    cluster.damage(lambda store: store.put(keys.NEXT_VOLUME, b"noise"))
    assert cluster.serve(NEW, ops.CreateVolume("three", "{}", 0, 0, 0o755)).errno == errno.EIO
    assert not list(quarantine.all_quarantines(cluster.stores[0]))
    assert not cluster.do(TWO, cluster.create(TWO, b"free"))[0].errno


def test_a_failure_outside_any_volume_stops_the_node_until_it_is_waived(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(txn: Any, ctx: Any, op: Any) -> Result:
        txn.put(keys.mirrored_by("id"), b"half of it")
        raise CorruptState("made to fail")

    monkeypatch.setitem(machine.OPS, ops.NoteMirror, machine.OPS[ops.NoteMirror]._replace(apply=fail))
    note = ops.NoteMirror("id", "host:1", 1, 1)
    index = cluster.stores[0].index_applied + 1
    with pytest.raises(EntryFailed, match=f"keelfs cluster waive {index} --data"):
        cluster.serve(0, note)

    other = Cluster(tmp_path / "other", waived=(index,))
    assert other.serve(0, note).errno == errno.EIO
    assert other.stores[0].get(keys.mirrored_by("id")) is None
    assert not other.do(TWO, other.create(TWO, b"free"))[0].errno
    assert not list(quarantine.all_quarantines(other.stores[0]))
    other.layered.close()


def test_damaged_counters_only_block_writes_until_they_are_repaired(cluster: Cluster) -> None:
    for key in (keys.TIME, keys.NEXT_INO):
        cluster.damage(lambda store, key=key: store.put(key, b"noise"))  # type: ignore[misc]
    for volume in (ONE, TWO):
        assert cluster.do(volume, cluster.create(volume, b"new"))[0].errno == errno.EIO
    assert not cluster.repair().left
    for volume in (ONE, TWO):
        assert not cluster.do(volume, cluster.create(volume, b"new"))[0].errno
    assert not invariants.check(cluster.stores[0])


def test_a_mirror_quarantines_a_volume_exactly_like_its_source(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    copy = MemoryStore()
    copy.put(keys.MIRROR, mirror.encode(mirror.Mirror(0, NO_DIGEST, 0, "id", "host:1")))
    copy.mark_applied(1)
    create = machine.OPS[ops.Create]

    def fail(txn: Any, ctx: Any, op: ops.Create) -> Result:
        result = create.apply(txn, ctx, op)
        if op.name == b"poison":
            raise CorruptState("made to fail")
        return result

    monkeypatch.setitem(machine.OPS, ops.Create, create._replace(apply=fail))
    cluster.do(ONE, cluster.create(ONE, b"a"))
    cluster.do(TWO, cluster.create(TWO, b"a"))
    cluster.do(ONE, cluster.create(ONE, b"b"), cluster.create(ONE, b"poison"), cluster.create(ONE, b"c"))
    cluster.do(ONE, cluster.create(ONE, b"d"))
    cluster.do(TWO, cluster.create(TWO, b"b"))
    cluster.serve(ONE, ops.CloseSession(ONE, False))
    records = [MirrorRecord(entry.index - 1, digest, b"", entry) for entry, digest in cluster.log]
    results = Applier(copy).apply(2, 1, b"", Proposal(0, tuple([Item(0, 0, 0, record) for record in records]), 0))
    assert [result.errno for result in results] == [0] * len(records)
    position = mirror.find(copy)
    assert position is not None
    assert (position.halted, position.digest) == ("", cluster.stores[0].digest)
    assert {key: value for key, value in copy.full_scan() if key != keys.MIRROR} == cluster.state()


def test_waivers_are_kept_in_the_nodes_directory(tmp_path: Path) -> None:
    assert waivers.load(tmp_path / "new") == frozenset()
    waivers.add(tmp_path, 17)
    waivers.add(tmp_path, 5)
    assert waivers.load(tmp_path) == {5, 17}
