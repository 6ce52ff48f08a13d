"""A slice that `keelfs gc` considers leaked is never needed again, whatever clients do (docs/internals/objects.md).

Several sessions open and expire on one state. They commit slice numbers from their own, foreign, old and returned allocations,
and they share, truncate, overwrite and compact data. After each step, every slice number is classified as the command would
classify it.
"""

from __future__ import annotations

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from keelfs.admin.stores.garbage import collect_needed
from keelfs.core import entry as e
from keelfs.core import invariants, reads
from keelfs.core.entry import ROOT, Item
from keelfs.core.model import CopiedRange
from keelfs.core.ops.compact_chunk import digest
from keelfs.metaserver.replica import slices_in_use
from keelfs.objects.garbage import NeededSlices, ObjectKind
from tests.kit.budget import Budget
from tests.kit.core.core_world import World

RANGE = 6
FILES = 3
FILE_INDEX = st.integers(0, FILES - 1)
CLIENT = st.integers(0, 2)
OFFSET = st.integers(0, 8)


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
        self.last_allocated = 0
        self.leaked: set[int] = set()

    def send(self, client: int, op: e.Op) -> e.Result:
        return self.world.apply(Item(self.clients[client], 0, 0, op))[0]

    @rule(client=CLIENT, back=st.booleans())
    def allocate(self, client: int, back: bool) -> None:
        own_ranges = self.ranges[client]
        returned = (own_ranges.pop(0),) if back and own_ranges else ()
        first = self.send(client, e.AllocateIds(e.SLICE_IDS, RANGE, returned)).first
        own_ranges.append(first)
        self.last_allocated = first + RANGE - 1

    @rule(client=CLIENT)
    def expire(self, client: int) -> None:
        self.world.serve(e.CloseSession(self.clients[client], True))
        self.clients[client] = self.world.open_session()
        self.ranges[client] = []

    @rule(client=CLIENT, which=FILE_INDEX, at=OFFSET, length=st.integers(1, 3), number=st.integers(0, 10**6))
    def commit(self, client: int, which: int, at: int, length: int, number: int) -> None:
        """Commit any slice number, allocated or not. Live numbers are skipped, because reusing one would be a client bug."""
        number %= self.last_allocated + 2
        if self.needed_slices().kind(number) is not ObjectKind.LIVE:
            self.send(client, e.CommitSlices(self.files[which], (e.NewSlice(0, at, number, length, 0, length),), 0, False))

    @rule(which=FILE_INDEX, to=FILE_INDEX, at=OFFSET, at2=OFFSET, length=st.integers(1, 9))
    def share(self, which: int, to: int, at: int, at2: int, length: int) -> None:
        self.send(0, e.CopyRange(self.files[which], at, self.files[to], at2, length))

    @rule(which=FILE_INDEX, size=OFFSET)
    def cut(self, which: int, size: int) -> None:
        self.send(1, e.SetAttr(self.files[which], e.SetAttrValid.SIZE, 0, 0, 0, size, 0, 0, 0, ROOT))

    @rule(client=CLIENT, which=FILE_INDEX, number=st.integers(0, 10**6))
    def compact(self, client: int, which: int, number: int) -> None:
        row = reads.read_slices(self.world.txn, self.files[which], 0, 1).chunks.get(0, [])
        if row:
            ranges = tuple((extent.pos, extent.length) for extent in row)
            self.send(client, e.CompactChunk(self.files[which], 0, number % (self.last_allocated + 2), ranges, digest(row)))

    @rule(client=CLIENT, which=FILE_INDEX, number=st.integers(0, 10**6), named=st.lists(FILE_INDEX, max_size=4))
    def repack(self, client: int, which: int, number: int, named: list[int]) -> None:
        number %= self.last_allocated + 2
        row = reads.read_slices(self.world.txn, self.files[which], 0, 1).chunks.get(0, [])
        if self.needed_slices().kind(number) is not ObjectKind.LIVE:
            copies = tuple(CopiedRange(extent.slice, extent.off, extent.length, extent.pos) for extent in row)
            self.send(client, e.Repack(number, 100, copies, tuple((self.files[index], 0) for index in named)))

    @rule(client=CLIENT, which=FILE_INDEX, to=FILE_INDEX, at=OFFSET, append=st.booleans())
    def join(self, client: int, which: int, to: int, at: int, append: bool) -> None:
        for extent in reads.read_slices(self.world.txn, self.files[which], 0, 1).chunks.get(0, [])[:1]:
            new = e.NewSlice(0, at, extent.slice, extent.size, 0, 1, joins=True)
            self.send(client, e.CommitSlices(self.files[to], (new,), 0, False, append))

    @rule()
    def work_off_the_queue(self) -> None:
        self.send(2, e.FinishDeletes(tuple(deletion.slice for deletion in reads.pending_deletions(self.world.txn))))

    def needed_slices(self) -> NeededSlices:
        return collect_needed(slices_in_use.pieces(self.world.txn, self.world.index))

    @invariant()
    def garbage_stays_garbage(self) -> None:
        usage = self.needed_slices()
        kinds = {number: usage.kind(number) for number in range(1, self.last_allocated + 1)}
        leaked = {number for number, kind in kinds.items() if kind is ObjectKind.LEAKED}
        assert self.leaked <= leaked
        self.leaked = leaked
        rows = [reads.read_slices(self.world.txn, ino, 0, 1).chunks.get(0, []) for ino in self.files]
        assert {number for number, kind in kinds.items() if kind is ObjectKind.LIVE} == {
            extent.slice for row in rows for extent in row
        }
        assert usage.kind(self.last_allocated + 1) is ObjectKind.UNKNOWN

    def teardown(self) -> None:
        assert invariants.check(self.world.txn) == []


@pytest.mark.budget(full_s=15)
def test_a_slice_that_gc_considers_leaked_is_never_needed_again(budget: Budget) -> None:
    budget.run_machine(Garbage, steps=40)
