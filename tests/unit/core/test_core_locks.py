"""Locks: ranges beside a table of bytes, queues, deadlocks, and what sessions leave behind."""

from __future__ import annotations

import errno
import random
from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from keelfs.core import entry as e
from keelfs.core import invariants, keys, reads
from keelfs.core.entry import LOCK_FLOCK, LOCK_RECORD, ROOT, Item, Result
from keelfs.core.errors import CorruptState
from keelfs.core.lock import lock_table, locks
from keelfs.core.lock.locks import F_RDLCK, F_UNLCK, F_WRLCK, LAST, Lock, LockOwner, LockSet
from tests.kit.budget import Budget
from tests.kit.core.core_world import World
from tests.kit.core.soundness import require_sound

#: All that a range may name, in parts few enough to list: bytes at the start, bytes at the end, and what is between them.
PARTS = [*((at, at) for at in range(6)), (6, LAST - 6), *((at, at) for at in range(LAST - 5, LAST + 1))]
TYPES = st.sampled_from([F_RDLCK, F_WRLCK, F_UNLCK])
POINTS = st.integers(0, len(PARTS) - 1)
OWNERS = [LockOwner(1, 1), LockOwner(1, 2), LockOwner(2, 1)]


def parts_of(lock: Lock) -> dict[int, int]:
    """The parts that a lock covers -> its type."""
    return {at: lock.type for at, (first, last) in enumerate(PARTS) if lock.first <= first and last <= lock.last}


class NaiveLocks:
    """owner -> part -> type, and nothing cleverer."""

    def __init__(self) -> None:
        self.held: dict[LockOwner, dict[int, int]] = {owner: {} for owner in OWNERS}

    def blocks(self, owner: LockOwner, type_: int, wanted: Sequence[int]) -> bool:
        others = [types for other, types in self.held.items() if other != owner]
        return type_ != F_UNLCK and any(F_WRLCK in (type_, types[part]) for types in others for part in wanted if part in types)

    def set(self, owner: LockOwner, type_: int, wanted: Sequence[int]) -> None:
        for part in wanted:
            self.held[owner].pop(part, None)
            if type_ != F_UNLCK:
                self.held[owner][part] = type_


@pytest.mark.full
@pytest.mark.budget(full_s=5)
def test_ranges_are_what_a_table_says(budget: Budget) -> None:
    @settings(max_examples=100)
    @given(st.lists(st.tuples(st.sampled_from(OWNERS), TYPES, POINTS, POINTS), max_size=30))
    def check(calls: list[tuple[LockOwner, int, int, int]]) -> None:
        naive, mine = NaiveLocks(), LockSet()
        for owner, type_, one, other in calls:
            low, high = sorted((one, other))
            wanted = Lock(*owner, type_, PARTS[low][0], PARTS[high][1], 1)
            blocked = naive.blocks(owner, type_, range(low, high + 1))
            blockers = mine.blockers(wanted)
            assert bool(blockers) == blocked
            if blocked:
                assert blockers == sorted(blockers, key=lambda lock: lock.first)
                continue
            naive.set(owner, type_, range(low, high + 1))
            mine = mine.set(wanted)
            found = {
                owner: {part: type_ for lock in mine.held if lock.who == owner for part, type_ in parts_of(lock).items()}
                for owner in OWNERS
            }
            assert found == naive.held
            assert not mine.held or locks.decode(locks.encode(mine)) == mine

    budget.run_property(check)


def owned(*ranges: tuple[int, int, int], owner: int = 1) -> tuple[Lock, ...]:
    return tuple([Lock(1, owner, type_, first, last, 9) for type_, first, last in ranges])


@pytest.mark.parametrize(
    ("held", "wanted", "left"),
    [
        ([(F_WRLCK, 0, 9)], (F_UNLCK, 4, 4), [(F_WRLCK, 0, 3), (F_WRLCK, 5, 9)]),
        ([(F_WRLCK, 0, LAST)], (F_UNLCK, LAST, LAST), [(F_WRLCK, 0, LAST - 1)]),
        ([(F_WRLCK, 0, LAST)], (F_UNLCK, 0, 0), [(F_WRLCK, 1, LAST)]),
        ([(F_RDLCK, 0, 4), (F_RDLCK, 6, 9)], (F_RDLCK, 5, 5), [(F_RDLCK, 0, 9)]),
        ([(F_RDLCK, 0, 4)], (F_WRLCK, 5, 9), [(F_RDLCK, 0, 4), (F_WRLCK, 5, 9)]),
        ([(F_RDLCK, 0, 9)], (F_WRLCK, 3, 5), [(F_RDLCK, 0, 2), (F_WRLCK, 3, 5), (F_RDLCK, 6, 9)]),
        ([(F_RDLCK, 0, 2), (F_WRLCK, 3, 5), (F_RDLCK, 6, 9)], (F_RDLCK, 3, 5), [(F_RDLCK, 0, 9)]),
        ([(F_RDLCK, LAST - 1, LAST - 1)], (F_RDLCK, LAST, LAST), [(F_RDLCK, LAST - 1, LAST)]),
        ([(F_WRLCK, 5, 9)], (F_UNLCK, 0, LAST), []),
        ([(F_WRLCK, 5, 9)], (F_UNLCK, 0, 4), [(F_WRLCK, 5, 9)]),
    ],
)
def test_an_owners_ranges_are_split_and_joined(
    held: list[tuple[int, int, int]], wanted: tuple[int, int, int], left: list[tuple[int, int, int]]
) -> None:
    (request,) = owned(wanted)
    assert LockSet(owned(*held)).set(request).held == owned(*left)


@pytest.mark.parametrize("value", [b"", b"\x01\x00", b"\x02\0\x01\0\0", b"\x01\0\x01\0\0", b"\x01\0\0\0\0"])
def test_damaged_locks_are_noticed(value: bytes) -> None:
    with pytest.raises(CorruptState):
        locks.decode(value)


# --- in the state


class LockWorld(World):
    """A file, and sessions that lock it."""

    def __init__(self) -> None:
        super().__init__()
        self.file = self.serve(e.Create(self.root, b"f", 0o644, 0, True, ROOT)).inode.ino  # type: ignore[union-attr]
        self.other = self.serve(e.Create(self.root, b"g", 0o644, 0, True, ROOT)).inode.ino  # type: ignore[union-attr]
        self.seqs: dict[int, int] = {}

    def ask(self, session: int, op: e.Op) -> tuple[int, Result]:
        """The seq that it was sent under, and its result; every invariant holds afterwards."""
        seq = self.seqs[session] = self.seqs.get(session, 0) + 1
        (result,) = self.apply(Item(session, seq, 0, op))
        require_sound(self.txn)
        return seq, result

    def lock(
        self,
        session: int,
        owner: int,
        type_: int = F_WRLCK,
        first: int = 0,
        last: int = LAST,
        *,
        ino: int = 0,
        kind: int = LOCK_RECORD,
        wait: bool = False,
        pid: int = 77,
    ) -> tuple[int, Result]:
        return self.ask(session, e.SetLock(ino or self.file, owner, kind, type_, first, last, pid, wait))  # type: ignore[arg-type]


def test_a_lock_is_refused_while_another_owner_has_it() -> None:
    world = LockWorld()
    second = world.open_session()
    _, taken = world.lock(world.session, 1)
    assert (taken.errno, taken.count) == (0, 0)
    assert taken.inode is not None
    assert taken.inode.ino == world.file
    assert world.lock(world.session, 2)[1].errno == errno.EAGAIN
    assert world.lock(second, 1)[1].errno == errno.EAGAIN, "the same number of another session is another owner"
    assert world.lock(world.session, 1, F_RDLCK)[1].errno == 0
    assert world.lock(second, 1, F_RDLCK)[1].errno == 0


def test_record_locks_and_flock_do_not_meet() -> None:
    world = LockWorld()
    world.lock(world.session, 1)
    assert world.lock(world.session, 2, kind=LOCK_FLOCK)[1].errno == 0
    assert world.lock(world.session, 3, kind=LOCK_FLOCK)[1].errno == errno.EAGAIN


@pytest.mark.parametrize(
    "op",
    [
        e.SetLock(0, 1, 2, F_WRLCK, 0, 0, 0),  # type: ignore[arg-type]
        e.SetLock(0, 1, LOCK_RECORD, 3, 0, 0, 0),  # type: ignore[arg-type]
        e.SetLock(0, 1, LOCK_RECORD, F_WRLCK, 1, 0, 0),  # type: ignore[arg-type]
        e.SetLock(0, 1, LOCK_RECORD, F_WRLCK, 0, LAST + 1, 0),  # type: ignore[arg-type]
    ],
)
def test_what_is_no_lock_is_refused(op: e.SetLock) -> None:
    world = LockWorld()
    assert world.ask(world.session, e.SetLock(world.file, op.owner, op.kind, op.type, op.first, op.last, op.pid))[1].errno == (
        errno.EINVAL
    )
    assert world.ask(world.session, e.SetLock(world.root, 1, LOCK_RECORD, F_WRLCK, 0, 0, 0))[1].errno == errno.EINVAL
    assert world.serve(e.SetLock(world.file, 1, LOCK_RECORD, F_WRLCK, 0, 0, 0)).errno == errno.EINVAL
    assert world.do(e.SetLock(world.file, 1, LOCK_RECORD, F_WRLCK, 0, 0, 0, wait=True)).errno == errno.EINVAL


@pytest.mark.parametrize(
    ("owner", "pid", "number"),
    [(0, 0, 0), (2**64 - 1, 2**32 - 1, 0), (2**64, 0, errno.EINVAL), (0, 2**32, errno.EINVAL)],
)
def test_an_owner_has_64_bits_and_a_process_32(owner: int, pid: int, number: int) -> None:
    world = LockWorld()
    assert world.lock(world.session, owner, F_RDLCK, 0, 0, pid=pid)[1].errno == number


def test_a_lock_returns_the_inode_and_a_downgrade_the_requests_that_it_lets_in() -> None:
    world = LockWorld()
    inode = reads.getattr(world.txn, world.file)
    assert world.lock(world.session, 1)[1] == Result(inode=inode)
    seq, _ = world.lock(world.session, 2, F_RDLCK, wait=True)
    assert world.lock(world.session, 1, F_RDLCK)[1] == Result(inode=inode, granted=((world.session, seq),))
    assert world.lock(world.session, 1, F_UNLCK)[1] == Result()


def test_a_flock_covers_the_whole_file_whatever_range_it_names() -> None:
    world = LockWorld()
    world.lock(world.session, 1, F_WRLCK, 5, 6, kind=LOCK_FLOCK)
    assert [(one.first, one.last) for one in lock_table.load(world.txn, world.file, LOCK_FLOCK).decoded().held] == [(0, LAST)]


def test_who_waits_is_granted_in_the_order_of_arrival() -> None:
    world = LockWorld()
    second = world.open_session()
    world.lock(world.session, 1)
    waits = [(second, 1), (world.session, 2), (second, 3)]
    seqs = []
    for session, owner in waits:
        seq, result = world.lock(session, owner, wait=True)
        assert (result.errno, result.count, result.inode) == (0, 1, None)
        assert reads.waits_for_lock(world.txn, session, seq)
        seqs.append((session, seq))
    holder = (world.session, 1)
    for (session, owner), granted in zip(waits, seqs, strict=True):
        assert world.lock(*holder, F_UNLCK)[1].granted == (granted,)
        assert not reads.waits_for_lock(world.txn, *granted)
        holder = (session, owner)
    assert world.lock(*holder, F_UNLCK)[1].granted == ()


def test_a_grant_that_gives_something_up_grants_again() -> None:
    """Owner 2 holds a write lock on 0..4 and waits to read 0..9: its grant turns the write lock into a read lock."""
    world = LockWorld()
    world.lock(world.session, 2, F_WRLCK, 0, 4)
    world.lock(world.session, 1, F_WRLCK, 5, 9)
    reader, _ = world.lock(world.session, 3, F_RDLCK, 0, 4, wait=True)
    downgrade, _ = world.lock(world.session, 2, F_RDLCK, 0, 9, wait=True)
    assert world.lock(world.session, 1, F_UNLCK)[1].granted == ((1, downgrade), (1, reader))


def test_a_wait_that_is_given_up_leaves_nothing() -> None:
    world = LockWorld()
    world.lock(world.session, 1)
    seq, _ = world.lock(world.session, 2, wait=True)
    assert world.ask(world.session, e.CancelLock(seq))[1].count == 0
    assert world.lock(world.session, 1, F_UNLCK)[1].granted == ()
    assert lock_table.load(world.txn, world.file, LOCK_RECORD).decoded() == LockSet()
    assert world.ask(world.session, e.CancelLock(seq))[1].count == 1


def test_giving_up_comes_too_late_after_the_grant() -> None:
    world = LockWorld()
    world.lock(world.session, 1)
    seq, _ = world.lock(world.session, 2, wait=True)
    world.lock(world.session, 1, F_UNLCK)
    assert world.ask(world.session, e.CancelLock(seq))[1].count == 1
    assert world.lock(world.session, 1)[1].errno == errno.EAGAIN, "the lock is held, and for its owner to give back"


def test_a_session_cannot_give_up_anothers_wait() -> None:
    world = LockWorld()
    second = world.open_session()
    world.lock(world.session, 1)
    seq, _ = world.lock(world.session, 2, wait=True)
    world.ask(second, e.CancelLock(seq))
    assert world.lock(world.session, 1, F_UNLCK)[1].granted == ((world.session, seq),)


@pytest.mark.parametrize("expired", [False, True])
def test_the_end_of_a_session_frees_its_locks_and_its_places(expired: bool) -> None:
    world = LockWorld()
    second = world.open_session()
    third = world.open_session()
    world.lock(second, 1)
    world.lock(second, 1, ino=world.other, kind=LOCK_FLOCK)
    gone, _ = world.lock(second, 2, wait=True)
    first, _ = world.lock(world.session, 1, wait=True)
    flock, _ = world.lock(third, 1, ino=world.other, kind=LOCK_FLOCK, wait=True)
    result = world.serve(e.CloseSession(second, expired))
    assert set(result.granted) == {(world.session, first), (third, flock)}
    assert invariants.check(world.txn) == []
    assert not reads.waits_for_lock(world.txn, second, gone)


def test_a_write_of_an_expired_session_cannot_land_after_another_got_its_lock() -> None:
    world = LockWorld()
    second = world.open_session()
    world.lock(second, 1)
    waiting, _ = world.lock(world.session, 1, wait=True)
    slices = world.serve(e.AllocateIds(e.SLICE_IDS, 10)).first
    commit = e.CommitSlices(world.file, (e.NewSlice(0, 0, slices, 4, 0, 4, b"late"),), 0, False)  # type: ignore[arg-type]
    closing, late = Item(0, 0, 0, e.CloseSession(second, True)), Item(second, 9, 0, commit)
    results = world.apply(closing, late)
    assert results[0].granted == ((world.session, waiting),)
    assert results[1].errno == errno.ESTALE
    assert reads.getattr(world.txn, world.file).size == 0
    assert world.lock(second, 1)[1].errno == errno.ESTALE


def test_a_resent_request_gets_its_first_answer_and_grants_no_lock_twice() -> None:
    world = LockWorld()
    world.lock(world.session, 1)
    waiting = Item(world.session, 50, 0, e.SetLock(world.file, 2, LOCK_RECORD, F_WRLCK, 0, 9, 1, wait=True))  # type: ignore[arg-type]
    unlock = Item(world.session, 51, 0, e.SetLock(world.file, 1, LOCK_RECORD, F_UNLCK, 0, LAST, 1))  # type: ignore[arg-type]
    assert world.apply(waiting)[0].count == 1
    assert world.apply(waiting)[0].count == 1
    assert world.apply(unlock)[0].granted == ((world.session, 50),)
    before = dict(world.txn.data)
    assert world.apply(unlock)[0].granted == ()
    assert world.apply(waiting)[0].count == 1, "whoever asks again learns the rest by LockWait"
    assert {key: value for key, value in world.txn.data.items() if key != keys.TIME} == {
        key: value for key, value in before.items() if key != keys.TIME
    }


def test_locks_go_with_a_file_that_is_reaped() -> None:
    world = LockWorld()
    world.lock(world.session, 1)
    world.lock(world.session, 2, wait=True)
    world.serve(e.Unlink(world.root, b"f", ROOT))
    assert world.serve(e.Reap((world.file,), 10)).count == 1
    assert invariants.check(world.txn) == []


def test_locks_go_with_a_volume_that_is_destroyed() -> None:
    world = LockWorld()
    second = world.open_session()
    world.lock(world.session, 1)
    world.lock(second, 2, wait=True)
    while world.serve(e.DestroyVolume(world.volume, 10)).count:
        assert invariants.check(world.txn) == []
    assert invariants.check(world.txn) == []


def test_the_locks_of_a_file_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks, "HELD_MAX", 3)
    monkeypatch.setattr(locks, "WAITERS_MAX", 2)
    world = LockWorld()
    for at in (0, 10, 20):
        assert world.lock(world.session, 1, F_WRLCK, at, at + 5)[1].errno == 0
    assert world.lock(world.session, 1, F_WRLCK, 30, 35)[1].errno == errno.ENOLCK
    assert world.lock(world.session, 1, F_UNLCK, 2, 2)[1].errno == errno.ENOLCK
    assert world.lock(world.session, 1, F_UNLCK, 0, 5)[1].errno == 0
    for owner in (2, 3):
        assert world.lock(world.session, owner, wait=True)[1].count == 1
    assert world.lock(world.session, 4, wait=True)[1].errno == errno.ENOLCK


def test_who_is_in_the_way() -> None:
    world = LockWorld()
    world.lock(world.session, 1, F_WRLCK, 10, 19, pid=1234)
    world.lock(world.session, 1, F_RDLCK, 30, 39, pid=1234)
    ask = Lock(world.session, 2, F_RDLCK, 0, LAST, 0)
    assert reads.lock_in_the_way(world.txn, world.file, LOCK_RECORD, ask) == Lock(world.session, 1, F_WRLCK, 10, 19, 1234)
    assert reads.lock_in_the_way(world.txn, world.file, LOCK_RECORD, ask._replace(first=20)) is None
    assert reads.lock_in_the_way(world.txn, world.file, LOCK_RECORD, ask._replace(owner=1, type=F_WRLCK)) is None
    assert reads.lock_in_the_way(world.txn, world.file, LOCK_FLOCK, ask) is None


# --- deadlocks


def test_two_that_would_wait_for_each_other() -> None:
    world = LockWorld()
    second = world.open_session()
    world.lock(world.session, 1, ino=world.file)
    world.lock(second, 1, ino=world.other)
    assert world.lock(world.session, 1, ino=world.other, wait=True)[1].count == 1
    assert world.lock(second, 1, ino=world.file, wait=True)[1].errno == errno.EDEADLK
    assert world.lock(second, 1, F_RDLCK, ino=world.file)[1].errno == errno.EAGAIN, "without waiting there is no deadlock"


def test_a_ring_of_many_on_one_file() -> None:
    world = LockWorld()
    for owner in range(8):
        world.lock(world.session, owner, F_WRLCK, owner, owner)
    for owner in range(7):
        assert world.lock(world.session, owner, F_WRLCK, owner + 1, owner + 1, wait=True)[1].count == 1
    assert world.lock(world.session, 7, F_RDLCK, 0, 0, wait=True)[1].errno == errno.EDEADLK


def test_two_readers_that_both_want_to_write() -> None:
    world = LockWorld()
    for owner in (1, 2):
        world.lock(world.session, owner, F_RDLCK)
    assert world.lock(world.session, 1, F_WRLCK, wait=True)[1].count == 1
    assert world.lock(world.session, 2, F_WRLCK, wait=True)[1].errno == errno.EDEADLK


def test_a_chain_that_ends_is_no_deadlock() -> None:
    world = LockWorld()
    for owner in range(5):
        world.lock(world.session, owner, F_WRLCK, owner, owner)
    for owner in range(4):
        assert world.lock(world.session, owner, F_WRLCK, owner + 1, owner + 1, wait=True)[1].count == 1
    assert world.lock(world.session, 9, F_WRLCK, 0, 0, wait=True)[1].count == 1


def test_the_same_number_in_two_sessions_is_no_deadlock() -> None:
    world = LockWorld()
    second = world.open_session()
    third = world.open_session()
    world.lock(world.session, 1, ino=world.file)
    world.lock(second, 1, ino=world.other)
    assert world.lock(third, 1, ino=world.file, wait=True)[1].count == 1
    assert world.lock(world.session, 1, ino=world.other, wait=True)[1].count == 1


@pytest.mark.parametrize(("kind", "pid"), [(LOCK_FLOCK, 77), (LOCK_RECORD, 0)])
def test_open_files_may_wait_for_each_other(kind: int, pid: int) -> None:
    """Any process that has them open can give their locks up, so nobody can tell that it is a deadlock."""
    world = LockWorld()
    world.lock(world.session, 1, ino=world.file, kind=kind, pid=pid)
    world.lock(world.session, 2, ino=world.other, kind=kind, pid=pid)
    assert world.lock(world.session, 1, ino=world.other, kind=kind, wait=True, pid=pid)[1].count == 1
    assert world.lock(world.session, 2, ino=world.file, kind=kind, wait=True, pid=pid)[1].count == 1


def test_a_circle_through_an_open_file_is_no_deadlock() -> None:
    world = LockWorld()
    world.lock(world.session, 1, ino=world.file)
    world.lock(world.session, 2, ino=world.other, pid=0)
    assert world.lock(world.session, 2, ino=world.file, wait=True, pid=0)[1].count == 1
    assert world.lock(world.session, 1, ino=world.other, wait=True)[1].count == 1


@pytest.mark.full
@settings(max_examples=300)
@given(st.dictionaries(st.integers(0, 5), st.lists(st.integers(0, 5), max_size=3), max_size=6), st.integers(0, 5))
def test_circles_are_what_a_closure_says(graph: dict[int, list[int]], start: int) -> None:
    reached: set[int] = set()
    ahead = list(graph.get(start, []))
    while ahead:
        node = ahead.pop()
        if node not in reached:
            reached.add(node)
            ahead += graph.get(node, [])

    def blockers(node: int) -> list[Lock]:
        return [Lock(1, other, F_WRLCK, 0, 0, 1) for other in graph.get(node, [])]

    found = locks.closes_a_circle(LockOwner(1, start), blockers(start), lambda owner: [blockers(owner.number)])
    assert found == (start in reached)


# --- the state beside the naive table, with queues and sessions


class LocksBesideTable(RuleBasedStateMachine):
    """A naive model of holders and queues; after each call the core holds the same locks and the same waiters."""

    @initialize()
    def start(self) -> None:
        self.world = LockWorld()
        self.sessions = [self.world.session, self.world.open_session()]
        self.held: dict[LockOwner, dict[int, int]] = {}
        self.waiting: list[tuple[int, LockOwner, int, Sequence[int]]] = []

    def blocked(self, owner: LockOwner, type_: int, wanted: Sequence[int]) -> bool:
        return type_ != F_UNLCK and any(
            F_WRLCK in (type_, types[part])
            for other, types in self.held.items()
            if other != owner
            for part in wanted
            if part in types
        )

    def put(self, owner: LockOwner, type_: int, wanted: Sequence[int]) -> None:
        mine = self.held.setdefault(owner, {})
        for part in wanted:
            mine.pop(part, None)
            if type_ != F_UNLCK:
                mine[part] = type_

    def grant(self) -> tuple[tuple[int, int], ...]:
        granted = []
        while True:
            free = [one for one in self.waiting if not self.blocked(*one[1:])]
            if not free:
                return tuple(granted)
            seq, owner, type_, wanted = free[0]
            self.waiting.remove(free[0])
            self.put(owner, type_, wanted)
            granted.append((owner.session, seq))

    @rule(who=st.integers(0, 1), number=st.integers(1, 3), type_=TYPES, one=POINTS, other=POINTS, wait=st.booleans())
    def set_lock(self, who: int, number: int, type_: int, one: int, other: int, wait: bool) -> None:
        owner = LockOwner(self.sessions[who], number)
        low, high = sorted((one, other))
        wanted = range(low, high + 1)
        seq, result = self.world.lock(*owner, type_, PARTS[low][0], PARTS[high][1], wait=wait, pid=0)
        if not self.blocked(owner, type_, wanted):
            self.put(owner, type_, wanted)
            assert (result.errno, result.count, result.granted) == (0, 0, self.grant())
        elif wait:
            self.waiting.append((seq, owner, type_, wanted))
            assert (result.errno, result.count) == (0, 1)
        else:
            assert result.errno == errno.EAGAIN

    @rule(which=st.integers(0, 5))
    def cancel(self, which: int) -> None:
        if self.waiting:
            seq, owner, _, _ = self.waiting.pop(which % len(self.waiting))
            assert self.world.ask(owner.session, e.CancelLock(seq))[1].count == 0

    @rule(who=st.integers(0, 1))
    def end_session(self, who: int) -> None:
        gone = self.sessions[who]
        self.held = {owner: types for owner, types in self.held.items() if owner.session != gone}
        self.waiting = [one for one in self.waiting if one[1].session != gone]
        assert self.world.serve(e.CloseSession(gone, True)).granted == self.grant()
        self.sessions[who] = self.world.open_session()

    @invariant()
    def same(self) -> None:
        found = lock_table.load(self.world.txn, self.world.file, LOCK_RECORD).decoded()
        table: dict[LockOwner, dict[int, int]] = {}
        for lock in found.held:
            table.setdefault(lock.who, {}).update(parts_of(lock))
        assert table == {owner: types for owner, types in self.held.items() if types}
        assert [(one.seq, one.lock.who) for one in found.waiters] == [one[:2] for one in self.waiting]
        require_sound(self.world.txn)


@pytest.mark.budget(full_s=15)
def test_random_lock_operations_match_the_table(budget: Budget) -> None:
    budget.run_machine(LocksBesideTable, steps=40)


REQUESTS = st.builds(
    lambda owner, type_, ends: Lock(*owner, type_, min(ends), max(ends), 0),
    st.sampled_from(OWNERS),
    st.sampled_from([F_RDLCK, F_WRLCK]),
    st.tuples(st.integers(0, 8), st.integers(0, 8)),
)


@pytest.mark.full
@pytest.mark.budget(full_s=5)
def test_the_first_request_that_is_not_blocked_is_always_granted_next(budget: Budget) -> None:
    @given(st.lists(REQUESTS, max_size=8), st.lists(REQUESTS, max_size=8))
    @settings(max_examples=100)
    def check(held: list[Lock], waiting: list[Lock]) -> None:
        before = LockSet(waiters=tuple(locks.Waiter(seq, lock) for seq, lock in enumerate(waiting)))
        for lock in held:
            before = before if before.blockers(lock) else before.set(lock)
        now, done = before, []
        while found := next((one for one in now.waiters if not now.blockers(one.lock)), None):
            done.append(found)
            now = now.set(found.lock)._replace(waiters=tuple(waiter for waiter in now.waiters if waiter != found))
        assert before.granted() == (now, done)

    budget.run_property(check)


@pytest.mark.parametrize("owners", [2, 4, 12])
def test_stored_locks_change_like_decoded_ones(owners: int) -> None:
    draw, expected = random.Random(owners), LockSet()
    for seq in range(600):
        stored, before = locks.StoredLocks(locks.encode(expected) if expected.held else None), expected
        first, last = sorted(draw.choices(range(12), k=2)) if draw.random() < 0.7 else (0, LAST)
        type_ = draw.choice([F_RDLCK, F_WRLCK, F_UNLCK, F_UNLCK])
        wanted = Lock(draw.randint(1, 2), draw.randrange(owners), type_, first, last, 0)
        assert list(stored.blockers(wanted)) == expected.blockers(wanted)
        if not expected.blockers(wanted):
            expected, granted = expected.set(wanted).granted()
            assert stored.grant(stored.set(wanted)) == granted
        elif len(expected.waiters) < 2 * owners:
            expected = expected._replace(waiters=(*expected.waiters, locks.Waiter(seq, wanted)))
            stored.queue(seq, wanted)
        assert (stored.decoded(), stored.downgrade_work()) == (expected, expected.downgrade_work())
        assert before.by_session() + stored.counts == expected.by_session()
        assert set(stored.dequeued) == set(before.waiters) - set(expected.waiters)


def test_granting_does_not_compare_each_held_lock_with_each_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Lock, "blocks", pytest.fail)
    held = tuple(Lock(1, owner, F_RDLCK, 0, LAST, 0) for owner in range(locks.HELD_MAX))
    waiters = tuple(locks.Waiter(at, Lock(2, at, at % 2, 0, LAST, 0)) for at in range(locks.WAITERS_MAX))
    assert LockSet(held, waiters).granted()[1] == list(waiters[::2])


def test_waiting_downgrades_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks, "DOWNGRADE_WORK_MAX", 8)
    world = LockWorld()
    for owner in range(4):
        world.lock(world.session, owner, F_WRLCK, owner, owner)
    refusals = [world.lock(world.session, owner, F_RDLCK, wait=True, pid=0)[1].errno for owner in (0, 1, 9)]
    assert refusals == [0, errno.ENOLCK, 0]
