"""quota_reservations.py: grants fit the limit, covered data can be committed, and unused reservations cause no refusals."""

from __future__ import annotations

import errno

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keelfs.core import codec, keys, reads
from keelfs.core import entry as ops
from keelfs.core.entry import ROOT, Item
from keelfs.core.errors import FsError
from keelfs.core.model import Limits
from keelfs.core.space import quotas
from keelfs.metaserver.replica.observers import Observers
from keelfs.metaserver.session.quota_reservations import CONFIRMED_S, SILENT_S, Reservations
from tests.kit.core.core_world import World

UNIT = 4096


class Stage:
    """A directory with a limit, two sessions with a file each in it, and their own idea of their pools."""

    def __init__(self, limit: int, capacity: int = 0) -> None:
        self.world = World(f'{{"capacity_bytes":{capacity}}}')
        self.sessions = [self.world.session, self.world.open_session()]
        self.now = 100.0
        self.asked: list[tuple[int, int]] = []
        self.told: list[tuple[int, bool]] = []
        self.deaf: set[int] = set()
        self.reservations = Reservations(self.world.txn, lambda: self.now, lambda: int(self.now * 1e9), self)
        self.folder = self.world.do(ops.MkDir(self.world.root, b"d", 0o755, 0, ROOT)).inode.ino
        self.files = [self.world.do(ops.Create(self.folder, name, 0o644, 0, True, ROOT)).inode.ino for name in (b"a", b"b")]
        self.sizes = [0, 0]
        allocation = ops.AllocateIds(ops.SLICE_IDS, 10_000)
        self.slices = [self.world.apply(Item(session, 0, 0, allocation))[0].first for session in self.sessions]
        self.seq = 1_000
        self.set_limit(limit)
        self.held: list[dict[int, int]] = [{}, {}]

    def announce_limits(self, volume: int, limited: bool) -> None:
        self.told.append((volume, limited))

    def ask_to_return(self, session: int, pool: int) -> bool:
        self.asked.append((session, pool))
        return session not in self.deaf

    def set_limit(self, limit: int) -> None:
        op = ops.SetQuota(self.world.volume, ops.QUOTA_DIRECTORY, self.folder, Limits(limit) if limit else None)
        Observers(self.reservations).notify([Item(0, 0, 0, op)], [self.world.serve(op)])

    def reserve(self, who: int, least: int, wanted: int = 0) -> int:
        """How much is granted; -errno when it is refused."""
        try:
            pool, count = self.reservations.reserve(
                self.sessions[who], reads.getattr(self.world.txn, self.files[who]), least, wanted
            )
        except FsError as refused:
            return -refused.errno
        if pool:
            self.held[who][pool] = self.held[who].get(pool, 0) + count
        return count

    def commit(self, who: int, size: int) -> int:
        """Append so much, out of the only pool; the errno."""
        self.seq += 1
        (pool,) = self.held[who]
        self.reservations.leaves_with(self.sessions[who], self.seq, pool, size)
        new = ops.NewSlice(0, self.sizes[who], self.slices[who], size, 0, size)
        self.slices[who] += 1
        item = Item(self.sessions[who], self.seq, 0, ops.CommitSlices(self.files[who], (new,), 0, False))
        (result,) = self.world.apply(item)
        Observers(self.reservations).notify([item], [result])
        if not result.errno:
            self.sizes[who] += size
            self.held[who][pool] -= size
        return result.errno

    def give_back(self, who: int, size: int, grants: int) -> None:
        for pool in self.held[who]:
            self.reservations.give_back(self.sessions[who], pool, size, grants)
            self.held[who][pool] -= size

    @property
    def used(self) -> int:
        return quotas.of_directory(self.world.txn, self.folder).bytes


STEPS = st.lists(
    st.tuples(
        st.sampled_from(["reserve", "commit", "return", "drop"]), st.integers(0, 1), st.integers(1, 12), st.integers(0, 20)
    ),
    max_size=40,
)


@pytest.mark.full
@given(STEPS)
@settings(deadline=None, max_examples=60)
def test_what_is_covered_always_fits(steps: list[tuple[str, int, int, int]]) -> None:
    stage = Stage(limit=24 * UNIT)
    for step, who, units, more in steps:
        stage.now += 1
        mine = sum(stage.held[who].values())
        if step == "reserve":
            stage.reserve(who, units * UNIT, (units + more) * UNIT)
        elif step == "commit" and mine:
            assert stage.commit(who, min(units * UNIT, mine)) == 0
        elif step == "return" and mine:
            stage.give_back(who, min(units * UNIT, mine), 0)
        elif step == "drop":
            stage.reservations.drop_session(stage.sessions[who])
            stage.held[who].clear()
        held = sum(size for pools in stage.held for size in pools.values())
        assert stage.reservations.held == held
        assert stage.used + held <= 24 * UNIT


def test_close_to_a_limit_the_pieces_are_small_and_the_last_one_is_what_is_left() -> None:
    stage = Stage(limit=100 * UNIT)
    first = stage.reserve(0, UNIT, 1 << 30)
    assert UNIT < first < 50 * UNIT
    stage.deaf.add(stage.sessions[0])
    left = 100 * UNIT - first
    assert stage.reserve(1, 1 << 30) == left  # fewer than needed
    assert stage.reserve(1, UNIT) == -errno.EDQUOT
    assert stage.reserve(0, UNIT) == -errno.EAGAIN  # the other one can be asked


def test_others_are_asked_before_anybody_is_refused() -> None:
    stage = Stage(limit=10 * UNIT)
    stage.reserve(0, 8 * UNIT)
    assert stage.reserve(1, 4 * UNIT) == -errno.EAGAIN
    assert stage.reserve(1, 4 * UNIT) == -errno.EAGAIN
    assert len(stage.asked) == 1  # once is enough
    stage.give_back(0, 3 * UNIT, grants=1)
    assert stage.reserve(1, 4 * UNIT) == 4 * UNIT
    assert stage.reserve(1, 4 * UNIT) == UNIT  # the others have just said that they need the rest
    assert stage.reserve(1, UNIT) == -errno.EDQUOT
    stage.now += CONFIRMED_S + 1
    assert stage.reserve(1, UNIT) == -errno.EAGAIN


def test_an_answer_from_before_a_grant_says_nothing_about_it() -> None:
    stage = Stage(limit=10 * UNIT)
    stage.reserve(0, 8 * UNIT)
    assert stage.reserve(1, 4 * UNIT) == -errno.EAGAIN
    stage.give_back(0, 0, grants=0)
    assert stage.reserve(1, 4 * UNIT) == -errno.EAGAIN
    assert len(stage.asked) == 2


def test_the_silent_are_not_waited_for() -> None:
    stage = Stage(limit=10 * UNIT)
    stage.reserve(0, 8 * UNIT)
    assert stage.reserve(1, 4 * UNIT) == -errno.EAGAIN
    stage.now += SILENT_S + 1
    assert stage.reserve(1, 4 * UNIT) == 2 * UNIT
    assert stage.reserve(1, UNIT) == -errno.EDQUOT
    stage.reservations.drop_session(stage.sessions[0])
    assert stage.reserve(1, UNIT) == UNIT


def test_a_commit_that_is_refused_leaves_the_reservation_where_it_is() -> None:
    stage = Stage(limit=10 * UNIT)
    stage.reserve(0, 4 * UNIT)
    stage.set_limit(UNIT)  # cut down beneath what was promised
    assert stage.commit(0, 4 * UNIT) == errno.EDQUOT
    assert stage.reservations.held == 4 * UNIT


def test_nothing_is_kept_where_no_limit_holds_and_all_are_told_of_changes() -> None:
    stage = Stage(limit=0)
    volume = stage.world.volume
    stage.reservations.no_account_limits_bytes(volume)
    assert not stage.reservations.limited(volume)
    assert stage.reserve(0, UNIT) == 0
    assert stage.reservations.held == 0
    stage.told.clear()
    stage.set_limit(UNIT)
    stage.set_limit(0)
    assert stage.reservations.limited(volume)  # something else may have one
    stage.reservations.no_account_limits_bytes(volume)
    assert not stage.reservations.limited(volume)
    assert stage.told[0] == (volume, True)
    assert stage.told[-1] == (volume, False)


def test_the_whole_volume_gives_enospc() -> None:
    stage = Stage(limit=0, capacity=2 * UNIT)
    assert stage.reserve(0, UNIT) == UNIT
    assert stage.reserve(0, 2 * UNIT) == UNIT
    assert stage.reserve(0, UNIT) == -errno.ENOSPC


@pytest.mark.parametrize("kind", [keys.USER, keys.GROUP])
def test_limits_of_owners_count(kind: bytes) -> None:
    stage = Stage(limit=0)
    which = ops.QUOTA_USER if kind == keys.USER else ops.QUOTA_GROUP
    stage.world.serve(ops.SetQuota(stage.world.volume, which, 0, Limits(3 * UNIT)))
    assert stage.reserve(0, 8 * UNIT) == 3 * UNIT
    assert codec.decode_account(stage.world.txn.get(keys.owner(stage.world.volume, kind, 0))).limits == Limits(3 * UNIT)
