"""The log as the consensus code sees it: log, term and vote, and members."""

from __future__ import annotations

import copy
import errno
import random
import uuid
from dataclasses import replace
from pathlib import Path

import pytest

from keelfs.raft.errors import LogCorrupt, Refused, Stopped
from keelfs.raft.log.base import BaseFile
from keelfs.raft.log.hard_state import HardState, HardStateFile
from keelfs.raft.log.identity import create
from keelfs.raft.log.raft_log import RaftLog
from keelfs.raft.log.record import MARKER, MEMBERSHIP, NOOP, LogEntry
from keelfs.raft.log.recovery import read_entries
from keelfs.raft.log.reserve import Reserve
from keelfs.raft.log.wal import Wal
from keelfs.raft.membership import Membership
from tests.kit.servers.faulty_disk import Fault, FaultyDisk, InlineHousekeeper
from tests.unit.raft.raft_log_harness import (
    DIRECTORY,
    IDENTITY,
    OPTIONS,
    add,
    change,
    contents,
    entry,
    fill,
    member,
    membership,
    opened,
    power_losses,
)


def with_term(disk: FaultyDisk, term: int = 1) -> RaftLog:
    raft_log = opened(disk)
    raft_log.save_vote(term, "")
    return raft_log


def trimmed(disk: FaultyDisk) -> RaftLog:
    """Return a log with entries 1 to 30, of which the first are trimmed. Entries 3, 20 and 25 are membership changes."""
    raft_log = with_term(disk, 2)
    add(raft_log, entry(1), entry(2), change(3, 1, "n1"))
    fill(raft_log, 16)
    add(raft_log, change(20, 2, "n1", "n2"))
    fill(raft_log, 4)
    add(raft_log, change(25, 2, "n1", "n2", "n3"))
    fill(raft_log, 5)
    raft_log.trim(19)
    assert 3 < raft_log.base_index < 20
    return raft_log


# -- log ---------------------------------------------------------------------------------------------------------------------


def test_a_new_raft_log_is_empty() -> None:
    raft_log = opened(FaultyDisk())
    assert (raft_log.first_index, raft_log.last_index, raft_log.last_term, raft_log.durable_index) == (1, 0, 0, 0)
    assert (raft_log.base_index, raft_log.base_term, raft_log.term, raft_log.voted_for) == (0, 0, 0, "")
    assert raft_log.membership == raft_log.membership_at(0) == Membership()
    assert not raft_log.dirty
    assert raft_log.entries(1, 1000) == ()


def test_synced_entries_survive_reopening_with_their_kinds(tmp_path: Path) -> None:
    """This test uses the real file system."""
    raft_log = RaftLog.open(tmp_path, identity=IDENTITY, state_index=0)
    raft_log.save_vote(3, "n2")
    entries = [
        LogEntry(1, 1, b"a"),
        LogEntry(2, 2, b"", NOOP),
        change(3, 2, "n1"),
        LogEntry(4, 3, b"m", MARKER),
        LogEntry(5, 3, b"b"),
    ]
    raft_log.append(entries)
    assert raft_log.dirty
    assert raft_log.durable_index == 0
    raft_log.sync()
    assert not raft_log.dirty
    raft_log.append([LogEntry(6, 3, b"never synced")])
    raft_log.close()
    raft_log = RaftLog.open(tmp_path, identity=IDENTITY, state_index=5)
    assert contents(raft_log) == entries
    assert (raft_log.term, raft_log.voted_for, raft_log.last_term) == (3, "n2", 3)
    assert raft_log.membership == membership("n1", index=3)
    raft_log.close()


@pytest.mark.parametrize("index", [27, 30])
def test_dropping_entries_keeps_the_later_ones_and_the_members(index: int) -> None:
    raft_log = trimmed(disk := FaultyDisk())
    entries, members = contents(raft_log), raft_log.membership
    assert list(read_entries(disk, f"{DIRECTORY}/wal", IDENTITY.owner)) == entries
    raft_log.drop_up_to(index)
    raft_log.close()
    raft_log = opened(disk, state_index=index)
    assert (raft_log.base_index, raft_log.last_index, raft_log.membership) == (index, 30, members)
    assert contents(raft_log) == [entry for entry in entries if entry.index > index]


def test_recent_entries_are_read_from_memory_and_older_ones_from_disk() -> None:
    disk = FaultyDisk()
    raft_log = with_term(disk)
    fill(raft_log, 40)
    expected = [entry(index) for index in range(1, 41)]
    reads: list[int] = []
    read, disk.read = disk.read, lambda fd, count, offset: reads.append(offset) or read(fd, count, offset)  # type: ignore[method-assign]
    tail = raft_log._tail.first
    assert 30 < tail < 40
    for first in range(1, 41):
        reads.clear()
        assert list(raft_log.entries(first, 1 << 20)) == expected[first - 1 :]
        assert list(raft_log.entries(first, 0)) == [expected[first - 1]]
        assert list(raft_log.entries(first, 1 << 20, 35)) == expected[first - 1 : 35]
        assert bool(reads) == (first < tail)
    reads.clear()
    assert [raft_log.term_at(index) for index in range(41)] == [0] + [1] * 40
    assert not reads


def test_reads_outside_of_the_log_are_refused() -> None:
    raft_log = trimmed(FaultyDisk())
    for index in (0, raft_log.base_index):
        with pytest.raises(ValueError, match="not in the log"):
            raft_log.entries(index, 10)
    for index in (raft_log.base_index - 1, 31):
        with pytest.raises(ValueError, match="the log has"):
            raft_log.term_at(index)
    assert raft_log.entries(31, 10) == ()
    assert raft_log.term_at(raft_log.base_index) == raft_log.base_term == 2


def test_an_invalid_append_is_refused_and_changes_nothing() -> None:
    raft_log = with_term(FaultyDisk(), 2)
    add(raft_log, entry(1, 2))
    for wrong in (entry(3, 2), entry(2, 1), entry(2, 3), LogEntry(2, 2, b"\xff\xff", MEMBERSHIP), LogEntry(2, 2, b"", 9)):
        with pytest.raises(ValueError):  # noqa: PT011 (each case has a different message)
            raft_log.append([wrong])
    with pytest.raises(Refused):
        raft_log.append([entry(2, 2), LogEntry(3, 2, bytes((16 << 20) + 1))])
    assert not raft_log.dirty
    add(raft_log, entry(2, 2))
    assert contents(raft_log) == [entry(1, 2), entry(2, 2)]


def test_a_full_disk_rolls_back_all_unsynced_entries() -> None:
    disk = FaultyDisk()
    raft_log = with_term(disk, 2)
    add(raft_log, change(1, 1, "n1"))
    raft_log.append([entry(2, 2), change(3, 2, "n1", "n2"), entry(4, 2)])
    assert raft_log.membership == membership("n1", "n2", index=3)
    disk.plan(1, Fault.NO_SPACE)
    with pytest.raises(Refused) as refused:
        raft_log.sync()
    assert refused.value.errno == errno.ENOSPC
    assert (raft_log.last_index, raft_log.last_term, raft_log.durable_index) == (1, 1, 1)
    assert raft_log.membership == membership("n1", index=1)
    assert not raft_log.dirty
    add(raft_log, entry(2, 2))
    assert contents(raft_log) == contents(opened(disk.killed())) == [change(1, 1, "n1"), entry(2, 2)]


def test_a_failed_sync_stops_the_raft_log() -> None:
    disk = FaultyDisk()
    raft_log = with_term(disk)
    raft_log.append([entry(1)])
    disk.plan(1, Fault.SYNC_FAILS)
    for _ in range(2):
        with pytest.raises(Stopped):
            raft_log.sync()
    with pytest.raises(Stopped):
        raft_log.append([entry(2)])


def test_truncation_restores_the_earlier_last_term_and_membership() -> None:
    disk = FaultyDisk()
    raft_log = with_term(disk, 3)
    add(raft_log, change(1, 1, "n1"), entry(2, 2), change(3, 2, "n1", "n2"), entry(4, 3))
    raft_log.append([change(5, 3, "n1", "n2", "n3")])
    assert raft_log.membership_at(4) == membership("n1", "n2", index=3)
    raft_log.truncate_after(4)
    assert (raft_log.last_index, raft_log.last_term, raft_log.membership.index) == (4, 3, 3)
    raft_log.truncate_after(2)
    assert (raft_log.last_index, raft_log.last_term, raft_log.durable_index) == (2, 2, 2)
    assert raft_log.membership == membership("n1", index=1)
    reopened = opened(disk.killed())
    assert (reopened.last_index, reopened.membership) == (2, membership("n1", index=1))
    raft_log.truncate_after(0)
    assert (raft_log.last_index, raft_log.last_term, raft_log.membership) == (0, 0, Membership())
    with pytest.raises(ValueError, match="cannot cut"):
        raft_log.truncate_after(1)


def test_truncation_below_the_base_is_refused() -> None:
    raft_log = trimmed(FaultyDisk())
    with pytest.raises(ValueError, match="cannot cut"):
        raft_log.truncate_after(raft_log.base_index - 1)
    base, term = raft_log.base_index, raft_log.base_term
    raft_log.truncate_after(base)
    assert (raft_log.last_index, raft_log.last_term) == (base, term)
    assert raft_log.membership == membership("n1", index=3)


def test_term_start_returns_the_first_index_of_the_term_of_an_entry() -> None:
    """A follower uses this index in its hint after a mismatch, so that the leader skips the whole term."""
    disk = FaultyDisk()
    raft_log = with_term(disk, 9)
    for index, term in enumerate([1, 1, 1, 4, 4, 9], 1):
        add(raft_log, entry(index, term))
    for log in (raft_log, opened(disk.killed())):
        assert [log.term_start(index) for index in range(7)] == [0, 1, 1, 1, 4, 4, 6]
        assert [log.term_at(index) for index in range(7)] == [0, 1, 1, 1, 4, 4, 9]


# -- trimming ----------------------------------------------------------------------------------------------------------------


def test_trimming_the_log_retains_the_configured_number_of_bytes() -> None:
    raft_log = opened(FaultyDisk(), options=replace(OPTIONS, retain_bytes=3000))
    raft_log.save_vote(1, "")
    for _ in range(200):
        fill(raft_log, 1)
        raft_log.trim(raft_log.last_index)
        assert raft_log.size_bytes >= min(raft_log.last_index * 72, 3000)
        assert raft_log.size_bytes < 3000 + 2 * 512
    assert 100 < raft_log.base_index < 200
    assert contents(raft_log) == [entry(index) for index in range(raft_log.first_index, 201)]


def test_trim_never_removes_entries_beyond_the_given_index() -> None:
    raft_log = with_term(FaultyDisk())
    fill(raft_log, 60)
    for index in (0, 3, 17, 40, 1000):
        raft_log.trim(index)
        assert raft_log.base_index <= index
    assert raft_log.last_index == 60


def test_the_membership_survives_the_trimming_of_its_entry() -> None:
    disk = FaultyDisk()
    raft_log = trimmed(disk)
    for log in (raft_log, opened(disk.killed(), 24)):
        assert log.membership == membership("n1", "n2", "n3", index=25)
        assert log.membership_at(24) == membership("n1", "n2", index=20)
        assert log.membership_at(19) == log.membership_at(log.base_index) == membership("n1", index=3)
        with pytest.raises(ValueError, match="no longer known"):
            log.membership_at(2)


def test_nothing_is_trimmed_without_space_to_save_the_membership() -> None:
    disk = FaultyDisk()
    raft_log = with_term(disk)
    add(raft_log, change(1, 1, "n1"))
    fill(raft_log, 20)
    disk.remove(f"{DIRECTORY}/reserve")  # as if an operator had deleted it
    raft_log.trim(0)
    disk.plan(1, Fault.NO_SPACE)
    raft_log.trim(20)
    assert raft_log.base_index == 0
    raft_log.trim(20)
    assert raft_log.base_index > 10
    assert opened(disk.killed(), 20).membership == membership("n1", index=1)


def test_a_failed_sync_of_the_membership_stops_the_raft_log() -> None:
    disk = FaultyDisk()
    raft_log = with_term(disk)
    add(raft_log, change(1, 1, "n1"))
    fill(raft_log, 20)
    disk.plan(2, Fault.SYNC_FAILS)
    for _ in range(2):
        with pytest.raises(Stopped):
            raft_log.trim(20)
    assert raft_log.base_index == 0


# -- term and vote -----------------------------------------------------------------------------------------------------------


def test_a_vote_is_durable_before_save_vote_returns() -> None:
    disk = FaultyDisk()
    raft_log = opened(disk)
    raft_log.save_vote(3, "n2")
    assert (raft_log.term, raft_log.voted_for) == (3, "n2")
    for seed in range(5):
        assert opened(disk.rebooted(random.Random(seed))).voted_for == "n2"


def test_save_vote_refuses_a_changed_vote_or_a_lower_term() -> None:
    raft_log = opened(FaultyDisk())
    raft_log.save_vote(3, "")
    raft_log.save_vote(3, "n2")
    for term, vote in ((3, "n1"), (3, ""), (2, ""), (2, "n2")):
        with pytest.raises(ValueError, match="take back"):
            raft_log.save_vote(term, vote)
    raft_log.save_vote(4, "n1")


def test_saving_an_unchanged_vote_writes_nothing() -> None:
    disk = FaultyDisk()
    raft_log = opened(disk)
    raft_log.save_vote(3, "n2")
    writes = len(disk.writes)
    raft_log.save_vote(3, "n2")
    assert len(disk.writes) == writes


# -- opening and closing -----------------------------------------------------------------------------------------------------


def test_a_raft_log_is_locked_while_open_and_unusable_after_close() -> None:
    disk = FaultyDisk()
    raft_log = with_term(disk)
    with pytest.raises(OSError, match="in use"):
        opened(disk)
    raft_log.close()
    raft_log.close()
    for call in (lambda: raft_log.append([entry(1)]), raft_log.sync, lambda: raft_log.save_vote(5, "")):
        with pytest.raises(Stopped):
            call()
    opened(disk).close()


def test_a_failed_open_of_the_raft_log_leaks_no_files_or_locks() -> None:
    disk = FaultyDisk()
    raft_log = with_term(disk)
    fill(raft_log, 3)
    raft_log.close()
    for _ in range(2):
        with pytest.raises(LogCorrupt):
            opened(disk, 9)
    assert not disk._handles
    assert not disk._locks
    assert opened(disk, 3).last_index == 3


def test_another_nodes_directory_is_refused() -> None:
    disk = FaultyDisk()
    other = create(disk, DIRECTORY, IDENTITY.cluster_id, lambda: uuid.UUID(int=99))
    with pytest.raises(LogCorrupt, match="identity"):
        opened(disk)
    opened(disk, identity=other).close()


def test_an_undecodable_membership_entry_prevents_opening_the_log() -> None:
    disk = FaultyDisk()
    wal = Wal.open(f"{DIRECTORY}/wal", OPTIONS.wal, disk=disk, owner=IDENTITY.owner, housekeeper=InlineHousekeeper())
    wal.append([entry(1), LogEntry(2, 1, b"\xff\xff", MEMBERSHIP)])
    wal.sync()
    wal.close()
    HardStateFile(disk, DIRECTORY).save(HardState(1, ""))
    with pytest.raises(LogCorrupt, match="members in entry 2"):
        opened(disk)


# -- images ---------------------------------------------------------------------------------------------------------------


def test_after_a_reset_the_log_continues_from_the_index_of_the_image() -> None:
    disk = FaultyDisk()
    raft_log = with_term(disk, 5)
    add(raft_log, change(1, 1, "n1"), entry(2), change(3, 1, "n9"))
    image = (100, 4, membership("n1", "n2", index=60))
    raft_log.prepare_reset(*image)
    assert (raft_log.last_index, raft_log.membership.index) == (3, 3)
    raft_log.reset(*image)
    for log in (raft_log, opened(disk.killed(), 100)):
        assert (log.first_index, log.last_index, log.durable_index) == (101, 100, 100)
        assert (log.base_index, log.base_term, log.last_term) == (100, 4, 4)
        assert log.membership == log.membership_at(100) == membership("n1", "n2", index=60)
    add(raft_log, entry(101, 5), change(102, 5, "n1"))
    assert contents(raft_log) == [entry(101, 5), change(102, 5, "n1")]
    assert opened(disk.killed(), 100).membership == membership("n1", index=102)


def test_an_image_that_matches_the_log_keeps_the_entries_after_it() -> None:
    """Raft section 7: an image may arrive late, when the entries after it have already been acknowledged."""
    disk = FaultyDisk()
    raft_log = with_term(disk, 2)
    add(raft_log, change(1, 1, "n1"), entry(2), entry(3, 2), change(4, 2, "n1", "n2"), entry(5, 2))
    for index in (3, 5):
        term, image_members = raft_log.term_at(index), raft_log.membership_at(index)
        raft_log.prepare_reset(index, term, image_members)
        raft_log.reset(index, term, image_members)
        for log in (raft_log, opened(disk.killed(), index)):
            assert (log.last_index, log.durable_index) == (5, 5)
            assert log.membership == membership("n1", "n2", index=4)
            assert log.membership_at(index) == image_members


def test_an_image_that_matches_only_unsynced_entries_resets_the_log() -> None:
    disk = FaultyDisk()
    raft_log = with_term(disk)
    add(raft_log, change(1, 1, "n1"))
    raft_log.append([entry(2), entry(3)])
    raft_log.reset(3, 1, membership("n1", index=1))
    assert (raft_log.base_index, raft_log.last_index, raft_log.durable_index) == (3, 3, 3)
    assert opened(disk.killed(), 3).last_index == 3


def test_an_image_that_conflicts_with_the_log_replaces_the_log() -> None:
    disk = FaultyDisk()
    raft_log = with_term(disk, 3)
    add(raft_log, change(1, 1, "n1"), entry(2), entry(3, 2), change(4, 2, "n1", "n2"), entry(5, 2))
    raft_log.reset(4, 3, membership("n1", index=1))
    assert (raft_log.first_index, raft_log.last_index, raft_log.last_term) == (5, 4, 3)
    assert raft_log.membership == membership("n1", index=1)
    with pytest.raises(ValueError, match="cannot cut"):
        raft_log.truncate_after(3)


def test_an_image_with_an_impossible_index_or_term_is_refused() -> None:
    raft_log = trimmed(FaultyDisk())
    for index, term, image_members in (
        (0, 0, Membership()),
        (40, 9, Membership()),
        (40, 2, membership("n1", index=41)),
        (2, 1, Membership()),
    ):
        with pytest.raises(ValueError, match="image"):
            raft_log.prepare_reset(index, term, image_members)


def test_a_cancelled_image_installation_leaves_no_trace_in_the_raft_log() -> None:
    disk = FaultyDisk()
    raft_log = with_term(disk, 3)
    raft_log.cancel_reset()
    assert not raft_log._base.exists
    add(raft_log, change(1, 1, "n1"))
    raft_log.prepare_reset(50, 2, membership("n2", index=40))
    raft_log.cancel_reset()
    fill(raft_log, 49)
    raft_log.close()
    wal = [path for path in disk.names if "/wal/" in path]
    for path in wal:
        del disk.names[path]
    with pytest.raises(LogCorrupt):  # the state reached index 50 through the log, not through the image
        opened(disk, 50)


def test_a_log_reset_that_fails_on_a_full_disk_can_be_retried() -> None:
    for change_number in range(1, 12):
        disk = FaultyDisk()
        raft_log = with_term(disk, 3)
        add(raft_log, change(1, 1, "n1"))
        image = (50, 2, membership("n2", index=40))
        raft_log.prepare_reset(*image)
        disk.plan(change_number, Fault.NO_SPACE)
        try:
            raft_log.reset(*image)
        except Refused:
            raft_log.reset(*image)
        except Stopped:
            raft_log.close()
            raft_log = opened(disk, 50)
        assert (raft_log.base_index, raft_log.base_term, raft_log.membership) == image
        assert (opened(disk.killed(), 50).membership) == image[2]


# -- power losses ------------------------------------------------------------------------------------------------------------


def test_installing_an_image_survives_a_power_loss_at_any_step() -> None:
    """Until the state is replaced, a restart must find the old membership and log. Afterwards, it must find the new ones."""
    old, new = membership("n1", index=2), membership("n1", "n2", index=60)
    state = 0

    def make() -> FaultyDisk:
        nonlocal state
        disk = FaultyDisk()
        raft_log = with_term(disk, 5)
        add(raft_log, entry(1), change(2, 1, "n1"), entry(3, 4))
        raft_log.close()
        state = 3
        return disk

    def install(disk: FaultyDisk) -> None:
        nonlocal state
        raft_log = opened(disk, state)
        raft_log.prepare_reset(100, 4, new)
        state = 100
        raft_log.reset(100, 4, new)
        add(raft_log, entry(101, 5))

    outcomes = set()
    for scenario, disk in power_losses(make, install):
        raft_log = opened(disk, state)
        if state == 3:
            assert (contents(raft_log), raft_log.membership) == ([entry(1), change(2, 1, "n1"), entry(3, 4)], old), scenario
        else:
            assert (raft_log.base_index, raft_log.base_term, raft_log.membership) == (100, 4, new), scenario
            assert contents(raft_log) in ([], [entry(101, 5)]), scenario
        assert raft_log._base.value.pending is None
        fill(raft_log, 1)
        raft_log.close()
        assert opened(disk, state).membership == raft_log.membership
        outcomes.add((state, raft_log.last_index))
    assert {state for state, _ in outcomes} == {3, 100}


def test_a_recorded_log_reset_is_completed_at_restart_even_if_it_was_not_prepared() -> None:
    """Callers should call `prepare_reset` first, but that makes no difference after the first durable step of `reset`."""

    def make() -> FaultyDisk:
        disk = FaultyDisk()
        raft_log = with_term(disk, 5)
        add(raft_log, entry(1), change(2, 1, "n1"))
        raft_log.close()
        return disk

    completed = 0
    for scenario, disk in power_losses(make, lambda disk: opened(disk, 2).reset(100, 4, membership("n2", index=9))):
        base = BaseFile(copy.deepcopy(disk), DIRECTORY, Reserve(FaultyDisk(), DIRECTORY))
        if base.value.pending is not None:
            raft_log = opened(disk, 100)
            assert (raft_log.base_index, raft_log.last_index, raft_log.membership.index) == (100, 100, 9), scenario
            completed += 1
    assert completed


@pytest.mark.full
def test_trimming_survives_a_power_loss_at_any_step() -> None:
    def trim(disk: FaultyDisk) -> None:
        raft_log = opened(disk, 24)
        raft_log.trim(10)
        raft_log.trim(24)
        raft_log.trim(30)

    def make() -> FaultyDisk:
        disk = FaultyDisk()
        raft_log = opened(disk, options=replace(OPTIONS, retain_bytes=1 << 20))
        raft_log.save_vote(2, "")
        add(raft_log, entry(1), entry(2), change(3, 1, "n1"))
        fill(raft_log, 16)
        add(raft_log, change(20, 2, "n1", "n2"))
        fill(raft_log, 9)
        raft_log.trim(30)
        assert raft_log.base_index == 0
        raft_log.close()
        return disk

    bases, guarded = set(), 0
    for scenario, disk in power_losses(make, trim):
        raft_log = opened(disk, 24)
        bases.add(raft_log.base_index)
        assert raft_log.last_index == 29, scenario
        assert contents(raft_log)[-5:] == [entry(index, 2) for index in range(25, 30)], scenario
        assert raft_log.membership == raft_log.membership_at(24) == membership("n1", "n2", index=20), scenario
        if raft_log.base_index < 20 and raft_log._base.value.membership.index < 20:
            assert raft_log.membership_at(19) == membership("n1", index=3), scenario
        elif raft_log.base_index < 19:
            # The base file has the membership of entry 20, so that entry is committed and must not be truncated.
            with pytest.raises(ValueError, match="cannot cut"):
                raft_log.truncate_after(19)
            guarded += 1
    assert len(bases) > 2
    assert guarded


def test_truncation_is_atomic_across_a_power_loss() -> None:
    before = [change(1, 1, "n1"), *(entry(index) for index in range(2, 9)), change(9, 1, "n2"), entry(10)]

    def make() -> FaultyDisk:
        disk = FaultyDisk()
        raft_log = with_term(disk, 2)
        add(raft_log, *before)
        raft_log.close()
        return disk

    def cut(disk: FaultyDisk) -> None:
        opened(disk, 4).truncate_after(4)

    lengths = set()
    for scenario, disk in power_losses(make, cut):
        raft_log = opened(disk, 4)
        lengths.add(raft_log.last_index)
        assert contents(raft_log) == before[: raft_log.last_index], scenario
        assert raft_log.membership == (membership("n2", index=9) if raft_log.last_index == 10 else membership("n1", index=1))
    assert lengths == {4, 10}


def test_a_membership_contains_its_members_names() -> None:
    assert member("n1").name in membership("n1", "n2")
