"""Tests the argument of docs/internals/objects.md: a slice that `keelfs gc` considers leaked is never needed again, whatever
clients do.

Several sessions come and go on one state. They commit numbers of their own and of others, old ones and ones that they have
returned; they share, cut, overwrite and compact. After each step every slice number is judged as the command would judge it.
"""

from __future__ import annotations

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from keelfs.admin.stores.garbage import needed
from keelfs.core import entry as e
from keelfs.core import invariants, reads
from keelfs.core.entry import ROOT, Item
from keelfs.core.model import CopiedRange
from keelfs.core.ops.compact_chunk import digest
from keelfs.metaserver.replica import slices_in_use
from keelfs.objects.garbage import Needed, ObjectKind
from tests.kit.budget import Budget
from tests.kit.core.core_world import World

RANGE = 6
FILES = 3
WHICH = st.integers(0, FILES - 1)
CLIENT = st.integers(0, 2)
AT = st.integers(0, 8)


class Garbage(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.world = World()
        self.files = [
            self.world.do(e.Create(self.world.root, b"%d" % number, 0o644, 0, True, ROOT)).inode.ino  # type: ignore[union-attr]
            for number in range(FILES)
        ]
        self.clients = [self.world.session, self.world.open_session(), self.world.open_session()]
        self.ranges: list[list[int]] = [[], [], []]
        self.given = 0
        self.leaked: set[int] = set()

    def send(self, client: int, op: e.Op) -> e.Result:
        return self.world.apply(Item(self.clients[client], 0, 0, op))[0]

    @rule(client=CLIENT, back=st.booleans())
    def allocate(self, client: int, back: bool) -> None:
        mine = self.ranges[client]
        returned = (mine.pop(0),) if back and mine else ()
        first = self.send(client, e.AllocateIds(e.SLICE_IDS, RANGE, returned)).first
        mine.append(first)
        self.given = first + RANGE - 1

    @rule(client=CLIENT)
    def expire(self, client: int) -> None:
        self.world.serve(e.CloseSession(self.clients[client], True))
        self.clients[client] = self.world.open_session()
        self.ranges[client] = []

    @rule(client=CLIENT, which=WHICH, at=AT, length=st.integers(1, 3), number=st.integers(0, 10**6))
    def commit(self, client: int, which: int, at: int, length: int, number: int) -> None:
        """Any number that was ever given, or will be; one that a client's own file has already is its client's mistake."""
        number %= self.given + 2
        if self.judge().kind(number) is not ObjectKind.LIVE:
            self.send(client, e.CommitSlices(self.files[which], (e.NewSlice(0, at, number, length, 0, length),), 0, False))

    @rule(which=WHICH, to=WHICH, at=AT, at2=AT, length=st.integers(1, 9))
    def share(self, which: int, to: int, at: int, at2: int, length: int) -> None:
        self.send(0, e.CopyRange(self.files[which], at, self.files[to], at2, length))

    @rule(which=WHICH, size=AT)
    def cut(self, which: int, size: int) -> None:
        self.send(1, e.SetAttr(self.files[which], e.SetAttrValid.SIZE, 0, 0, 0, size, 0, 0, 0, ROOT))

    @rule(client=CLIENT, which=WHICH, number=st.integers(0, 10**6))
    def compact(self, client: int, which: int, number: int) -> None:
        row = reads.read_slices(self.world.txn, self.files[which], 0, 1).chunks.get(0, [])
        if row:
            ranges = tuple((one.pos, one.length) for one in row)
            self.send(client, e.CompactChunk(self.files[which], 0, number % (self.given + 2), ranges, digest(row)))

    @rule(client=CLIENT, which=WHICH, number=st.integers(0, 10**6), named=st.lists(WHICH, max_size=4))
    def repack(self, client: int, which: int, number: int, named: list[int]) -> None:
        number %= self.given + 2
        row = reads.read_slices(self.world.txn, self.files[which], 0, 1).chunks.get(0, [])
        if self.judge().kind(number) is not ObjectKind.LIVE:
            copies = tuple(CopiedRange(one.slice, one.off, one.length, one.pos) for one in row)
            self.send(client, e.Repack(number, 100, copies, tuple((self.files[one], 0) for one in named)))

    @rule(client=CLIENT, which=WHICH, to=WHICH, at=AT, append=st.booleans())
    def join(self, client: int, which: int, to: int, at: int, append: bool) -> None:
        for one in reads.read_slices(self.world.txn, self.files[which], 0, 1).chunks.get(0, [])[:1]:
            new = e.NewSlice(0, at, one.slice, one.size, 0, 1, joins=True)
            self.send(client, e.CommitSlices(self.files[to], (new,), 0, False, append))

    @rule()
    def work_off_the_queue(self) -> None:
        self.send(2, e.FinishDeletes(tuple(one.slice for one in reads.pending_deletions(self.world.txn))))

    def judge(self) -> Needed:
        return needed(slices_in_use.pieces(self.world.txn, self.world.index))

    @invariant()
    def garbage_stays_garbage(self) -> None:
        now = self.judge()
        kinds = {number: now.kind(number) for number in range(1, self.given + 1)}
        leaked = {number for number, kind in kinds.items() if kind is ObjectKind.LEAKED}
        assert self.leaked <= leaked
        self.leaked = leaked
        rows = [reads.read_slices(self.world.txn, ino, 0, 1).chunks.get(0, []) for ino in self.files]
        assert {number for number, kind in kinds.items() if kind is ObjectKind.LIVE} == {
            one.slice for row in rows for one in row
        }
        assert now.kind(self.given + 1) is ObjectKind.UNKNOWN

    def teardown(self) -> None:
        assert invariants.check(self.world.txn) == []


@pytest.mark.budget(full_s=15)
def test_garbage_collection_during_random_changes(budget: Budget) -> None:
    budget.run_machine(Garbage, steps=40)
