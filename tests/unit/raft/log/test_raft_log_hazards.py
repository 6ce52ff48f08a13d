"""Hazards E4 to E9 of stock pysyncobj do not occur with this log. docs/internals/raft.md lists all hazards."""

from __future__ import annotations

import copy
import random
from dataclasses import replace

import pytest

from keelfs.raft.errors import LogCorrupt
from keelfs.raft.log.raft_log import RaftLog
from tests.kit.servers.faulty_disk import Fault, FaultyDisk, MemoryFile, PowerLoss
from tests.unit.raft.raft_log_harness import (
    DIRECTORY,
    OPTIONS,
    add,
    change,
    contents,
    entry,
    fill,
    membership,
    opened,
    power_losses,
)


def node(disk: FaultyDisk, entries: int) -> RaftLog:
    """Return a log with `entries` entries, each synced separately. The third is a membership change."""
    raft_log = opened(disk)
    raft_log.save_vote(2, "n1")
    add(raft_log, entry(1), entry(2), change(3, 1, "n1", "n2"))
    fill(raft_log, entries - 3)
    return raft_log


def expected(first: int, last: int) -> list[object]:
    return [entry(index, 2) for index in range(first, last + 1)]


def wal_files(disk: FaultyDisk) -> list[MemoryFile]:
    return [disk.names[path] for path in sorted(disk.names) if path.endswith(".wal")]


def test_e4_a_clean_restart_after_compaction_loses_nothing() -> None:
    """In stock pysyncobj without a dump file, compaction trims the log file, and a restart loses all 200 entries."""
    disk = FaultyDisk()
    raft_log = node(disk, 200)
    raft_log.trim(150)
    raft_log.close()
    raft_log = opened(disk, 150)
    assert 100 < raft_log.base_index <= 150
    assert contents(raft_log) == expected(raft_log.first_index, 200)
    assert raft_log.membership == membership("n1", "n2", index=3)


def test_e4_a_gap_between_the_state_and_the_log_is_refused() -> None:
    disk = FaultyDisk()
    raft_log = node(disk, 200)
    raft_log.trim(150)
    raft_log.close()
    with pytest.raises(LogCorrupt, match="those between are missing"):
        opened(disk, 50)


def test_e5_a_state_ahead_of_the_log_never_clears_the_log() -> None:
    """Stock pysyncobj clears the log if it differs from the dump after a crash: of 101 acknowledged entries, 51 remain."""
    disk = FaultyDisk()
    node(disk, 51).close()
    before = {path: bytes(file.cached) for path, file in disk.names.items() if path.endswith(".wal")}
    with pytest.raises(LogCorrupt, match="lost acknowledged writes, or the log is an old copy"):
        opened(disk, 101)
    assert {path: bytes(file.cached) for path, file in disk.names.items() if path.endswith(".wal")} == before
    assert contents(opened(disk, 51))[-1] == entry(51, 2)


def test_e5_a_state_behind_the_log_replays_the_rest() -> None:
    disk = FaultyDisk()
    node(disk, 101).close()
    raft_log = opened(disk, 51)
    assert list(raft_log.entries(52, 1 << 20)) == expected(52, 101)


@pytest.mark.full
def test_e6_a_kill_during_compaction_loses_nothing() -> None:
    """Stock pysyncobj lost entries in 28 of 30 kills, because it clears and rewrites the file."""

    def make() -> FaultyDisk:
        disk = FaultyDisk()
        raft_log = opened(disk, options=replace(OPTIONS, retain_bytes=1 << 20))
        raft_log.save_vote(2, "n1")
        add(raft_log, entry(1), entry(2), change(3, 1, "n1", "n2"))
        fill(raft_log, 37)
        raft_log.close()
        return disk

    def compact(disk: FaultyDisk) -> None:
        opened(disk, 30).trim(30)

    bases = set()
    for scenario, disk in power_losses(make, compact):
        raft_log = opened(disk, 30)
        assert contents(raft_log)[-10:] == expected(31, 40), scenario
        assert raft_log.membership == membership("n1", "n2", index=3), scenario
        bases.add(raft_log.base_index)
    assert len(bases) > 1


@pytest.mark.parametrize("start", [0, 4096 - 512, 4096])
def test_e7_a_zeroed_sector_of_an_acknowledged_entry_is_refused(start: int) -> None:
    """In stock pysyncobj, a zeroed page crashes the constructor, and a half-written record goes unnoticed."""
    disk = FaultyDisk()
    node(disk, 30).close()
    for data in (wal_files(disk)[0].cached, wal_files(disk)[0].durable):
        data[start : start + 512] = bytes(512)
    with pytest.raises(LogCorrupt, match=r"\.wal: offset"):
        opened(disk, 20)


@pytest.mark.full
def test_e7_no_flipped_bit_is_read_as_an_entry() -> None:
    """Stock pysyncobj does not notice flipped bits.

    This log refuses them, except in the last record, which it truncates like a torn write. If the state has already applied
    that record, the log is refused too.
    """
    origin = FaultyDisk()
    node(origin, 12).close()
    written = [entry(1), entry(2), change(3, 1, "n1", "n2"), *expected(4, 12)]
    truncations = 0
    for number, file in enumerate(wal_files(origin)):
        for offset in range(0, len(bytes(file.cached).rstrip(b"\0")), 7):
            disk = copy.deepcopy(origin)
            for data in (wal_files(disk)[number].cached, wal_files(disk)[number].durable):
                data[offset] ^= 1 << offset % 8
            with pytest.raises(LogCorrupt):
                opened(copy.deepcopy(disk), 12)
            try:
                raft_log = opened(disk, 5)
            except LogCorrupt:
                continue
            assert contents(raft_log) == written[:-1]
            truncations += 1
    assert truncations > 5


def test_e7_a_torn_unacknowledged_batch_is_truncated_to_a_prefix() -> None:
    for seed in range(60):
        disk = FaultyDisk()
        raft_log = node(disk, 10)
        batch = [entry(index, 2, 300) for index in range(11, 17)]
        raft_log.append(batch)
        disk.plan(1, Fault.POWER)
        with pytest.raises(PowerLoss):
            raft_log.sync()
        raft_log = opened(disk.rebooted(random.Random(seed)), 10)
        recovered = list(raft_log.entries(11, 1 << 20))
        assert recovered == batch[: len(recovered)], seed


def test_e8_a_vote_is_never_cast_twice() -> None:
    """Stock pysyncobj renames its vote file without fsync. If a power loss empties the file, the node votes twice in a term."""

    def make() -> FaultyDisk:
        disk = FaultyDisk()
        raft_log = opened(disk)
        raft_log.save_vote(7, "")
        raft_log.close()
        return disk

    answered: list[str] = []

    def vote(disk: FaultyDisk) -> None:
        answered.clear()
        raft_log = opened(disk)
        raft_log.save_vote(7, "n2")
        answered.append("n2")
        raft_log.save_vote(8, "n3")
        answered.append("n3")
        fill(raft_log, 1)

    for scenario, disk in power_losses(make, vote):
        raft_log = opened(disk)
        if answered == ["n2"]:
            assert (raft_log.term, raft_log.voted_for) in ((7, "n2"), (8, "n3")), scenario
        elif answered:
            assert (raft_log.term, raft_log.voted_for) == (8, "n3"), scenario
        with pytest.raises(ValueError, match="take back"):
            raft_log.save_vote(raft_log.term if raft_log.voted_for else 6, "n1")


@pytest.mark.parametrize("damage", ["empty", "missing", "flipped", "old"])
def test_e8_a_lost_or_damaged_vote_prevents_the_node_from_starting(damage: str) -> None:
    """Stock pysyncobj silently treats an unreadable file as term 0 without a vote."""
    disk = FaultyDisk()
    raft_log = opened(disk)
    raft_log.save_vote(1, "n2")
    old = bytes(disk.names[f"{DIRECTORY}/hard_state"].cached)
    raft_log.save_vote(2, "n1")
    fill(raft_log, 20)
    raft_log.close()
    file = disk.names[f"{DIRECTORY}/hard_state"]
    if damage == "empty":
        file.cached.clear()
    elif damage == "missing":
        del disk.names[f"{DIRECTORY}/hard_state"]
    elif damage == "flipped":
        file.cached[8] ^= 1
    else:
        file.cached[:] = old
    with pytest.raises(LogCorrupt, match="vote"):
        opened(disk, 20)


def test_e9_unsynced_entries_do_not_advance_the_durable_index() -> None:
    disk = FaultyDisk()
    raft_log = node(disk, 10)
    raft_log.append([entry(11, 2)])
    assert (raft_log.last_index, raft_log.durable_index) == (11, 10)
    assert opened(disk.killed(), 10).last_index == 10
