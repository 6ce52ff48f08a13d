"""Bits that the lab flips are where they hurt, and are found out by those who read them; torn writes are cut off."""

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
    """A node's log with so many entries; whose it is."""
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
def test_a_flipped_bit_of_a_log_is_found_out(tmp_path: Path, seed: int) -> None:
    owner = log_of(tmp_path, 5)
    damage.flip_log(tmp_path, random.Random(seed))
    with pytest.raises(LogCorrupt):
        recover(RealDisk(), str(tmp_path / "wal"), owner)


@pytest.mark.full
def test_a_write_that_landed_in_part_is_cut_off_and_nothing_else(tmp_path: Path) -> None:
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


def test_a_log_that_is_too_short_is_left_alone(tmp_path: Path) -> None:
    """Its last entries cannot be told from a write that was torn."""
    log_of(tmp_path, 1)
    with pytest.raises(NoEffect, match="too few"):
        damage.flip_log(tmp_path, random.Random(1))


def test_a_flipped_bit_of_a_state_changes_one_value(tmp_path: Path) -> None:
    before = {b"key %d" % number: b"a value that is long enough %d" % number for number in range(500)}
    store = LmdbStore.open(tmp_path / "state")
    store.write(before, 1, bytes(32))
    store.close()
    key = damage.flip_state(tmp_path, random.Random(1))
    store = LmdbStore.open(tmp_path / "state", create=False, readonly=True)
    after = {key: value for key, value in store.scan(b"") if key in before}
    store.close()
    assert [key for key in before if before[key] != after[key]] == [key]
