"""Volumes are independent: an entry changes no key of another volume. Quarantines and moves rely on that."""

from __future__ import annotations

import errno
import json
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keelfs.core import entry as e
from keelfs.core import invariants, keys, machine, reads, volumes
from keelfs.core.data import extents
from keelfs.core.entry import ROOT, Cred, Entry, Item
from keelfs.core.errors import FsError
from keelfs.core.model import CopiedRange, Ino, KeyChange, Limits, Volume
from keelfs.core.ops import compact_chunk
from tests.kit import acl_text
from tests.kit.budget import Budget
from tests.kit.core.core_world import World
from tests.kit.state_in_memory import MemoryStore

NAMES = (b"a", b"b", b"c")
ACLS = ("u::rwx,u:7:r--,g::r-x,m::rwx,o::r--", "u::rwx,g:8:rwx,g::r-x,m::r-x,o::---")


class Source:
    """A cluster with several volumes and a client for each. Checks that each entry stays within its volume."""

    def __init__(self, count: int) -> None:
        self.store = MemoryStore()
        self.seq = 0
        self.sessions: dict[int, int] = {}
        self.slices: dict[int, int] = {}
        for number in range(1, count + 1):
            self.serve(e.CreateVolume(f"v{number}", '{"trash_days":1}', 0, 0, 0o777))
            self.open_session(number)

    def volume(self, number: int) -> Volume:
        return reads.volume(self.store, number)

    def open_session(self, number: int) -> None:
        opened = self.serve(e.OpenSession(number, self.volume(number).root, b"secret", "c"))
        self.sessions[number] = opened.first
        self.slices[number] = self.send(number, e.AllocateIds(e.SLICE_IDS, 1000)).first

    def serve(self, op: Any) -> e.Result:
        """Apply an operation of the service itself, in the volume that `machine.volume_of` assigns it to."""
        return self._apply(machine.volume_of(self.store, op), Item(0, 0, 0, op))[0]

    def send(self, number: int, *ops: Any) -> e.Result:
        """Apply a client's operations as one entry in volume `number`, and return the last result."""
        items = []
        for op in ops:
            self.seq += 1
            items.append(Item(self.sessions[number], self.seq, max(self.seq - 4, 0), op))
        return self._apply(number, *items)[-1]

    def _apply(self, volume: int, *items: Item) -> list[e.Result]:
        index, before = self.store.index_applied + 1, self._keys_outside(volume)
        results = machine.apply(self.store, Entry(index, index * 10, items, volume))
        self.store.mark_applied(index)
        assert volume == volumes.NEW or self._keys_outside(volume) == before
        return results

    def _keys_outside(self, volume: int) -> dict[bytes, bytes]:
        """Return the state of all other volumes."""
        pairs = list(self.store.full_scan())
        return {key: value for key, value in pairs if volumes.of_key(self.store, key, value) not in (volumes.CLUSTER, volume)}

    def place(self, number: int, path: int) -> Ino:
        """Map the number `path` to one of a few paths, and return its inode number, or the root's if it does not exist."""
        root = self.volume(number).root
        names = [NAMES[path % 3], NAMES[path // 3 % 3]][: path % 4]
        try:
            return reads.resolve(self.store, root, b"/".join(names)).ino
        except FsError:
            return root


def change(source: Source, number: int, kind: int, first: int, second: int) -> None:
    """Apply the operation that the numbers select. It is often refused, which still produces an entry."""
    at, to, name = source.place(number, first), source.place(number, second), NAMES[second % 3]
    source.slices[number] += 1
    new = e.NewSlice(0, 4096 * (first % 3), source.slices[number], 4096, 0, 4096)
    small = e.NewSlice(0, 0, source.slices[number], 3, 0, 3, b"abc")
    access = acl_text.to_bytes(ACLS[first % 2])
    orphans = tuple(ino for ino in reads.orphans(source.store) if reads.getattr(source.store, ino).volume == number)
    client_ops: tuple[Any, ...] = (
        e.Create(at, name, 0o644, 0, False, Cred(second, 8, skip_checks=True)),
        e.MkDir(at, name, 0o755, 0, Cred(second, 8, skip_checks=True)),
        e.SymLink(at, name, b"x", ROOT),
        e.CommitSlices(at, (new,), 0, False),
        e.CommitSlices(at, (small,), 0, False),
        e.CopyRange(at, 0, to, 0, 8192),
        e.Rename(at, NAMES[first % 3], to, name, 0, ROOT),
        e.Unlink(at, name, ROOT),
        e.RmDir(at, name, ROOT),
        e.Link(at, to, name, ROOT),
        e.SetXattr(at, b"system.posix_acl_default", access, 0, ROOT),
        e.SetXattr(at, b"system.posix_acl_access", access, 0, ROOT),
        e.SetXattr(at, b"user.x", b"y", 0, ROOT),
        e.SetLock(at, 5, e.LOCK_RECORD, 1, 0, 9, 1),
        e.TmpFile(at, 0o600, 0, ROOT),
    )
    service_ops: tuple[Any, ...] = (
        e.Reap(orphans, 8),
        e.RemoveTree(at, name, bool(first % 2), ROOT),
        e.Sweep(number, 5, (), source.store.index_applied * 10),
        e.SetQuota(number, e.QUOTA_DIRECTORY, at, Limits(1 << 20, 5 + first)),
        e.SetVolume(number, f'{{"trash_days":{first % 3}}}'),
        e.NoteMirror(f"m{first % 2}", "host:1", first, first),
        e.CloseSession(source.sessions[number], True),
    )
    kind %= len(client_ops) + len(service_ops)
    if kind < len(client_ops):
        source.send(number, client_ops[kind])
    else:
        source.serve(service_ops[kind - len(client_ops)])
    if reads.session(source.store, source.sessions[number]) is None:
        source.open_session(number)


NUMBERS = st.integers(0, 40)


@pytest.mark.full
@pytest.mark.budget(full_s=10)
def test_an_entry_changes_no_other_volume(budget: Budget) -> None:
    @settings(max_examples=30)
    @given(changes=st.lists(st.tuples(st.integers(1, 3), NUMBERS, NUMBERS, NUMBERS), min_size=1, max_size=50))
    def check(changes: Any) -> None:
        source = Source(3)
        for arguments in changes:
            change(source, *arguments)
        assert list(invariants.check(source.store)) == []

    budget.run_property(check)


def test_each_operation_is_attributed_to_the_right_volume() -> None:
    source = Source(2)
    expected = {
        e.CreateVolume("v2", "{}", 0, 0, 0o755): 2,
        e.CreateVolume("v9", "{}", 0, 0, 0o755): volumes.NEW,
        e.FinishLoad(1 << 40, 0, 0): volumes.CLUSTER,  # a caller can send any volume number
        e.FinishLoad(2, 0, 0): 2,
        e.RemoveTree(source.volume(1).root, b"a", True, ROOT): 1,
        e.CloseSession(source.sessions[2], False): 2,
        e.CloseSession(99, False): volumes.CLUSTER,
        e.NoteMirror("m", "h:1", 1, 1): volumes.CLUSTER,
        e.Repair((KeyChange(keys.inode(source.volume(2).root), b"", b""),)): 2,
        e.Repair(tuple(KeyChange(keys.ledger(number), b"", b"") for number in (1, 2))): volumes.CLUSTER,
    }
    assert {op: machine.volume_of(source.store, op) for op in expected} == expected


def test_set_volume_moves_data_only_if_it_changes_a_store() -> None:
    assert not e.SetVolume(1, json.dumps({"store_lost": "another cluster has the store"})).moves_data
    assert e.SetVolume(1, '{"far_store":""}').moves_data
    assert e.SetVolume(1, '{"st\\u006fre":"file:///a"}').moves_data


@pytest.mark.parametrize("kind", ["commit", "create", "compact", "repack"])
def test_a_finished_store_move_refuses_slices_allocated_before_it(kind: str) -> None:
    def commit(number: int, pos: int = 0, data: bytes = b"") -> e.Op:
        return e.CommitSlices(ino, (e.NewSlice(0, pos, number, 3, 0, 3, data),), 0, False)

    def adding(number: int) -> e.Op:
        if kind == "create":
            new, data = world.do(e.AllocateIds(e.INODE_IDS, 1)).first, e.NewSlice(0, 0, number, 3, 0, 3)
            return e.CreateFile(world.root, b"g", 0o644, 0, ROOT, new, 0, 0, 0, data)
        digest = compact_chunk.digest(extents.decode(world.txn.data[keys.chunk(ino, 0)]))
        repack = e.Repack(number, 3, (CopiedRange(old, 0, 3, 0),), ((ino, 0),))
        return {"commit": commit(number), "compact": e.CompactChunk(ino, 0, number, ((0, 3),), digest), "repack": repack}[kind]

    world = World()
    ino = world.inode_of(e.MkNod(world.root, b"f", 0o100644, 0, 0, e.ROOT)).ino
    old = world.do(e.AllocateIds(e.SLICE_IDS, 3)).first
    world.serve(e.SetVolume(world.volume, '{"store":"file:///new","far_store":"file:///old"}'))
    assert not world.do(commit(old)).errno
    since = json.loads(reads.volume(world.txn, world.volume).settings_json)["store_since"]
    world.serve(e.SetVolume(world.volume, json.dumps({"slices_min": since})))
    assert world.do(adding(old + 1)).errno == errno.EIO
    assert not world.do(adding(world.do(e.AllocateIds(e.SLICE_IDS, 1)).first)).errno
    assert not world.do(commit(old + 2, 3, b"abc")).errno  # inline data is in no store
    assert not invariants.check(world.txn)
