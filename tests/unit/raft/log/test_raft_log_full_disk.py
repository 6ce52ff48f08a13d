"""A node with a full disk can still vote and trim its log, which lets the cluster recover."""

from __future__ import annotations

import contextlib
import copy
import errno
import os
import random
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from keelfs.raft.errors import Refused, Stopped
from keelfs.raft.log.disk import RealDisk
from keelfs.raft.log.hard_state import HardState, HardStateFile
from keelfs.raft.log.raft_log import RaftLog
from keelfs.raft.log.reserve import Reserve
from keelfs.raft.peer.peer_book import PeerBook
from tests.kit.servers.faulty_disk import Fault, FaultyDisk, InlineHousekeeper, PowerLoss
from tests.unit.raft.raft_log_harness import DIRECTORY, IDENTITY, OPTIONS, WAL, add, change, entry, fill, membership, opened


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    mountpoint = tmp_path / "small"
    mountpoint.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "keelfs-test", str(mountpoint)], check=True)
    try:
        yield mountpoint
    finally:
        subprocess.run(["umount", "-l", str(mountpoint)], check=True)


def fill_up(directory: Path) -> None:
    with (directory / "filler").open("wb", buffering=0) as file, contextlib.suppress(OSError):
        for _ in range(1 << 20 >> 12):  # no more than the whole disk of these tests
            file.write(bytes(4096))


@pytest.mark.needs("namespaces")
def test_a_node_on_a_full_disk_votes_and_trims(small_disk: Path) -> None:
    directory = small_disk / "node"
    raft_log = RaftLog.open(directory, OPTIONS, identity=IDENTITY, state_index=0, housekeeper=InlineHousekeeper())
    raft_log.save_vote(1, "n1")
    add(raft_log, change(1, 1, "n1"))
    with contextlib.suppress(Refused):
        for _ in range(30):
            fill(raft_log, 1)
            fill_up(small_disk)
    last = raft_log.last_index
    assert PeerBook.open(RealDisk(), str(directory)).start == 1
    fill_up(small_disk)
    with pytest.raises(OSError, match="No space left"):
        (directory / "more").write_bytes(b"x")
    for term in range(2, 40):
        raft_log.save_vote(term, "n2" if term % 2 else "")
    raft_log.trim(last)
    assert raft_log.base_index > 1
    raft_log.close()
    fill_up(small_disk)
    raft_log = RaftLog.open(directory, OPTIONS, identity=IDENTITY, state_index=last, housekeeper=InlineHousekeeper())
    assert PeerBook.open(RealDisk(), str(directory)).start == 2
    assert (raft_log.term, raft_log.voted_for, raft_log.last_index) == (39, "n2", last)
    assert raft_log.membership == membership("n1", index=1)
    raft_log.close()


@pytest.mark.needs("namespaces")
def test_without_the_reserve_file_a_vote_cannot_be_saved_on_a_full_disk(small_disk: Path) -> None:
    """This is the reason for the reserve file."""
    disk, path = RealDisk(), str(small_disk)
    file = HardStateFile(disk, path)
    fill_up(small_disk)
    os.unlink(small_disk / "reserve")
    fill_up(small_disk)
    with pytest.raises(Stopped, match="No space left"):
        file.save(HardState(1, "n1"))


def test_the_reserve_file_is_recreated_after_it_was_used() -> None:
    disk = FaultyDisk()
    reserve = Reserve(disk, DIRECTORY)
    reserve.replace("file", b"one")
    disk.plan(1, Fault.NO_SPACE)
    reserve.replace("file", b"two")
    assert set(disk.list(DIRECTORY)) == {"file", "reserve"}
    assert bytes(disk.names[f"{DIRECTORY}/file"].cached) == b"two"
    disk.plan(1, Fault.NO_SPACE)
    reserve.replace("file", b"three")
    assert bytes(disk.names[f"{DIRECTORY}/file"].cached) == b"three"


def test_a_vote_is_saved_although_the_first_attempt_found_no_space() -> None:
    for change_number in range(1, 5):
        disk = FaultyDisk()
        raft_log = opened(disk)
        disk.plan(change_number, Fault.NO_SPACE)
        raft_log.save_vote(3, "n2")
        add(raft_log, entry(1, 3))
        raft_log = opened(disk.killed(), 1)
        assert (raft_log.term, raft_log.voted_for) == (3, "n2")


def test_a_vote_that_is_loaded_from_a_full_disk_survives_a_later_power_loss() -> None:
    """A process is killed before its rename is durable. Its successor cannot write, but must still make the vote durable."""

    class Full(FaultyDisk):
        def open(self, path: str, *, create: bool = False) -> int:
            if create:
                raise OSError(errno.ENOSPC, "no space left on device")
            return super().open(path)

        def write_durable(self, fd: int, data: bytes, offset: int) -> None:
            raise OSError(errno.ENOSPC, "no space left on device")

    for change_number in range(1, 8):
        disk = FaultyDisk()
        file = HardStateFile(disk, DIRECTORY)
        disk.plan(change_number, Fault.POWER)
        with contextlib.suppress(PowerLoss):
            file.save(HardState(5, "n2"))
        full = Full()
        full.names, full.history = dict(disk.names), [*map(dict, disk.history)]
        for names in (full.names, *full.history):
            names.pop(f"{DIRECTORY}/reserve", None)
        loaded = HardStateFile(full, DIRECTORY).state
        for seed in range(8):
            assert HardStateFile(copy.deepcopy(full).rebooted(random.Random(seed)), DIRECTORY).state == loaded, (
                change_number,
                seed,
            )


def test_a_node_starts_even_if_the_disk_has_no_space_for_the_reserve_file() -> None:
    disk = FaultyDisk()
    disk.plan(1, Fault.NO_SPACE)
    raft_log = opened(disk)
    raft_log.save_vote(1, "n1")
    assert "reserve" in disk.list(DIRECTORY)
    assert raft_log._options.wal is WAL
