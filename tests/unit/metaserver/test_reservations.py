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
    """A directory with a limit, and two sessions that each have a file in it. `held` is each session's own view of
    its pools.
    """

    def __init__(self, limit: int, capacity: int = 0) -> None:
        self.world = World(f'{{"capacity_bytes":{capacity}}}')
        self.sessions = [self.world.session, self.world.open_session()]
        self.now = 100.0
        self.return_requests: list[tuple[int, int]] = []
        self.announcements: list[tuple[int, bool]] = []
        self.unreachable: set[int] = set()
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
        self.announcements.append((volume, limited))

    def announce_limits_to(self, session: int) -> None:
        raise AssertionError("nothing moves here")

    def ask_to_return(self, session: int, pool: int) -> bool:
        self.return_requests.append((session, pool))
        return session not in self.unreachable

    def set_limit(self, limit: int) -> None:
        op = ops.SetQuota(self.world.volume, ops.QUOTA_DIRECTORY, self.folder, Limits(limit) if limit else None)
        Observers(self.reservations).notify([Item(0, 0, 0, op)], [self.world.serve(op)])

    def reserve(self, client: int, needed: int, wanted: int = 0) -> int:
        """Request a reservation. Return the granted bytes, or -errno if it is refused."""
        try:
            pool, count = self.reservations.reserve(
                self.sessions[client], reads.getattr(self.world.txn, self.files[client]), needed, wanted
            )
        except FsError as refused:
            return -refused.errno
        if pool:
            self.held[client][pool] = self.held[client].get(pool, 0) + count
        return count

    def commit(self, client: int, size: int) -> int:
        """Append `size` bytes from the session's only pool, and return the errno."""
        self.seq += 1
        (pool,) = self.held[client]
        self.reservations.begin_commit(self.sessions[client], self.seq, pool, size)
        new = ops.NewSlice(0, self.sizes[client], self.slices[client], size, 0, size)
        self.slices[client] += 1
        item = Item(self.sessions[client], self.seq, 0, ops.CommitSlices(self.files[client], (new,), 0, False))
        (result,) = self.world.apply(item)
        Observers(self.reservations).notify([item], [result])
        if not result.errno:
            self.sizes[client] += size
            self.held[client][pool] -= size
        return result.errno

    def give_back(self, client: int, size: int, grants: int) -> None:
        for pool in self.held[client]:
            self.reservations.give_back(self.sessions[client], pool, size, grants)
            self.held[client][pool] -= size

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
def test_reserved_bytes_always_fit_the_quota_and_can_be_committed(steps: list[tuple[str, int, int, int]]) -> None:
    stage = Stage(limit=24 * UNIT)
    for step, client, units, more in steps:
        stage.now += 1
        reserved = sum(stage.held[client].values())
        if step == "reserve":
            stage.reserve(client, units * UNIT, (units + more) * UNIT)
        elif step == "commit" and reserved:
            assert stage.commit(client, min(units * UNIT, reserved)) == 0
        elif step == "return" and reserved:
            stage.give_back(client, min(units * UNIT, reserved), 0)
        elif step == "drop":
            stage.reservations.drop_session(stage.sessions[client])
            stage.held[client].clear()
        held = sum(size for pools in stage.held for size in pools.values())
        assert stage.reservations.held == held
        assert stage.used + held <= 24 * UNIT


def test_reservations_shrink_near_the_limit_and_the_last_gets_the_remainder() -> None:
    stage = Stage(limit=100 * UNIT)
    first = stage.reserve(0, UNIT, 1 << 30)
    assert UNIT < first < 50 * UNIT
    stage.unreachable.add(stage.sessions[0])
    remaining = 100 * UNIT - first
    assert stage.reserve(1, 1 << 30) == remaining  # fewer than needed
    assert stage.reserve(1, UNIT) == -errno.EDQUOT
    assert stage.reserve(0, UNIT) == -errno.EAGAIN  # the other session can be asked to return its reservation


def test_unused_reservations_are_recalled_before_a_request_is_refused() -> None:
    stage = Stage(limit=10 * UNIT)
    stage.reserve(0, 8 * UNIT)
    assert stage.reserve(1, 4 * UNIT) == -errno.EAGAIN
    assert stage.reserve(1, 4 * UNIT) == -errno.EAGAIN
    assert len(stage.return_requests) == 1  # once is enough
    stage.give_back(0, 3 * UNIT, grants=1)
    assert stage.reserve(1, 4 * UNIT) == 4 * UNIT
    assert stage.reserve(1, 4 * UNIT) == UNIT  # the other session has just confirmed that it needs the rest
    assert stage.reserve(1, UNIT) == -errno.EDQUOT
    stage.now += CONFIRMED_S + 1
    assert stage.reserve(1, UNIT) == -errno.EAGAIN


def test_a_reply_sent_before_a_reservation_was_granted_does_not_confirm_it() -> None:
    stage = Stage(limit=10 * UNIT)
    stage.reserve(0, 8 * UNIT)
    assert stage.reserve(1, 4 * UNIT) == -errno.EAGAIN
    stage.give_back(0, 0, grants=0)
    assert stage.reserve(1, 4 * UNIT) == -errno.EAGAIN
    assert len(stage.return_requests) == 2


def test_a_reservation_request_stops_waiting_for_a_silent_session() -> None:
    stage = Stage(limit=10 * UNIT)
    stage.reserve(0, 8 * UNIT)
    assert stage.reserve(1, 4 * UNIT) == -errno.EAGAIN
    stage.now += SILENT_S + 1
    assert stage.reserve(1, 4 * UNIT) == 2 * UNIT
    assert stage.reserve(1, UNIT) == -errno.EDQUOT
    stage.reservations.drop_session(stage.sessions[0])
    assert stage.reserve(1, UNIT) == UNIT


def test_a_refused_commit_keeps_its_reservation() -> None:
    stage = Stage(limit=10 * UNIT)
    stage.reserve(0, 4 * UNIT)
    stage.set_limit(UNIT)  # below the reserved amount
    assert stage.commit(0, 4 * UNIT) == errno.EDQUOT
    assert stage.reservations.held == 4 * UNIT


def test_nothing_is_reserved_without_a_limit_and_limit_changes_are_announced() -> None:
    stage = Stage(limit=0)
    volume = stage.world.volume
    stage.reservations.record_no_byte_limits(volume)
    assert not stage.reservations.limited(volume)
    assert stage.reserve(0, UNIT) == 0
    assert stage.reservations.held == 0
    stage.announcements.clear()
    stage.set_limit(UNIT)
    stage.set_limit(0)
    assert stage.reservations.limited(volume)  # another account may still have a limit
    stage.reservations.record_no_byte_limits(volume)
    assert not stage.reservations.limited(volume)
    assert stage.announcements[0] == (volume, True)
    assert stage.announcements[-1] == (volume, False)


def test_a_reservation_beyond_the_volume_capacity_fails_with_enospc() -> None:
    stage = Stage(limit=0, capacity=2 * UNIT)
    assert stage.reserve(0, UNIT) == UNIT
    assert stage.reserve(0, 2 * UNIT) == UNIT
    assert stage.reserve(0, UNIT) == -errno.ENOSPC


@pytest.mark.parametrize("kind", [keys.USER, keys.GROUP])
def test_user_and_group_quotas_limit_reservations(kind: bytes) -> None:
    stage = Stage(limit=0)
    quota_kind = ops.QUOTA_USER if kind == keys.USER else ops.QUOTA_GROUP
    stage.world.serve(ops.SetQuota(stage.world.volume, quota_kind, 0, Limits(3 * UNIT)))
    assert stage.reserve(0, 8 * UNIT) == 3 * UNIT
    assert codec.decode_account(stage.world.txn.get(keys.owner(stage.world.volume, kind, 0))).limits == Limits(3 * UNIT)
