"""The lab's bit flips hit live data and are detected on reading, and its torn writes are truncated."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from jepsen.faults import damage
from jepsen.faults.fault import NoEffect
from keelfs.metaserver.store.lmdb_store import LmdbStore
from keelfs.raft.errors import LogCorrupt
from keelfs.raft.log.disk import RealDisk
from keelfs.raft.log.identity import load_or_create
from keelfs.raft.log.raft_log import RaftLog
from keelfs.raft.log.record import DATA, LogEntry
from keelfs.raft.log.recovery import recover


def log_of(data: Path, count: int) -> bytes:
    """Write a node's log with `count` entries, and return the log's owner."""
    disk = RealDisk()
    identity = load_or_create(disk, str(data))
    raft_log = RaftLog.open(str(data), disk=disk, identity=identity, state_index=0)
    raft_log.save_vote(1, "n1")
    for index in range(1, count + 1):
        raft_log.append([LogEntry(index, 1, b"entry %d" % index, DATA)])
        raft_log.sync()
    raft_log.close()
    return identity.owner


@pytest.mark.parametrize("seed", range(4))
def test_a_flipped_bit_in_the_log_is_detected(tmp_path: Path, seed: int) -> None:
    owner = log_of(tmp_path, 5)
    damage.flip_log(tmp_path, random.Random(seed))
    with pytest.raises(LogCorrupt):
        recover(RealDisk(), str(tmp_path / "wal"), owner)


@pytest.mark.full
def test_recovery_truncates_a_torn_write_and_nothing_else(tmp_path: Path) -> None:
    disk, landed = RealDisk(), 0
    for seed in range(30):
        data, count = tmp_path / str(seed), seed % 4
        data.mkdir()
        log_of(data, count)
        landed += damage.tear_log(data, random.Random(seed)) > 0
        raft_log = RaftLog.open(str(data), disk=disk, identity=load_or_create(disk, str(data)), state_index=0)
        assert raft_log.last_index == count
        raft_log.append([LogEntry(count + 1, 1, b"the next one", DATA)])
        raft_log.sync()
        raft_log.close()
    assert landed > 20


def test_the_bit_flip_fault_skips_a_log_that_is_too_short(tmp_path: Path) -> None:
    """Damage to the last entries cannot be distinguished from a torn write."""
    log_of(tmp_path, 1)
    with pytest.raises(NoEffect, match="too few"):
        damage.flip_log(tmp_path, random.Random(1))


def test_the_bit_flip_fault_changes_exactly_one_value_in_the_state(tmp_path: Path) -> None:
    before = {b"key %d" % number: b"a value that is long enough %d" % number for number in range(500)}
    store = LmdbStore.open(tmp_path / "state")
    store.write(before, 1, bytes(32))
    store.close()
    key = damage.flip_state(tmp_path, random.Random(1))
    store = LmdbStore.open(tmp_path / "state", create=False, readonly=True)
    after = {key: value for key, value in store.scan(b"") if key in before}
    store.close()
    assert [key for key in before if before[key] != after[key]] == [key]
