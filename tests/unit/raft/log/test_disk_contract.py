"""The fake disk and the real disk satisfy the same contract."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from keelfs.raft.log.disk import Disk, RealDisk
from tests.kit.servers.faulty_disk import FaultyDisk


@pytest.fixture(params=[RealDisk, FaultyDisk])
def disk(request: pytest.FixtureRequest) -> Disk:
    instance: Disk = request.param()
    return instance


@pytest.fixture
def directory(disk: Disk, tmp_path: Path) -> str:
    path = str(tmp_path / "a" / "b")
    disk.make_directory(path)
    disk.make_directory(path)
    return path


def test_a_file_reads_back_written_bytes_and_zeros_in_the_gaps(disk: Disk, directory: str) -> None:
    fd = disk.open(f"{directory}/x", create=True)
    assert disk.size(fd) == 0
    assert disk.read(fd, 10, 0) == b""
    disk.allocate(fd, 5000)
    disk.write_durable(fd, b"abc", 4998)
    assert disk.size(fd) == 5001
    disk.allocate(fd, 100)
    assert disk.size(fd) == 5001
    assert disk.read(fd, 100, 4990) == bytes(8) + b"abc"
    disk.close(fd)


def test_write_zeros_overwrites_exactly_its_range(disk: Disk, directory: str) -> None:
    fd = disk.open(f"{directory}/x", create=True)
    disk.write_durable(fd, b"x" * 70_005, 0)
    disk.write_zeros(fd, 70_000, 3)
    assert disk.read(fd, 80_000, 0) == b"xxx" + bytes(70_000) + b"xx"
    disk.close(fd)


def test_names_can_be_listed_renamed_and_removed(disk: Disk, directory: str) -> None:
    disk.close(disk.open(f"{directory}/x", create=True))
    fd = disk.open(f"{directory}/y", create=True)
    disk.write_durable(fd, b"y", 0)
    assert sorted(disk.list(directory)) == ["x", "y"]
    disk.rename(f"{directory}/y", f"{directory}/x")
    assert disk.list(directory) == ["x"]
    second_fd = disk.open(f"{directory}/x")
    assert disk.read(second_fd, 9, 0) == b"y"
    disk.remove(f"{directory}/x")
    disk.sync_directory(directory)
    assert disk.list(directory) == []
    with pytest.raises(FileNotFoundError):
        disk.open(f"{directory}/x")
    assert disk.read(fd, 9, 0) == b"y"
    disk.close(fd)
    disk.close(second_fd)


def test_a_directory_is_locked_until_the_handle_is_closed(disk: Disk, directory: str) -> None:
    fd = disk.lock(directory)
    with pytest.raises(OSError, match="in use by another process") as error:
        disk.lock(directory)
    assert error.value.errno == errno.EBUSY
    disk.close(fd)
    disk.close(disk.lock(directory))
