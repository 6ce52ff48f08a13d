"""The lab's disk faults work: a power loss discards unsynced data, a failed disk is read-only, and a frozen disk blocks."""

from __future__ import annotations

import os
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from jepsen.disk import Disk
from jepsen.janitor import unmount
from tests.kit.real.kernel_caches import sync_file_system

pytestmark = pytest.mark.needs("disks")


@pytest.fixture
def drive(home: Path) -> Iterator[Disk]:
    disk = Disk(home / "drive")
    disk.make()
    yield disk
    unmount(home)


def test_a_power_loss_discards_unsynced_data(drive: Disk) -> None:
    drive.prepare_witnesses()
    with open(drive.place / "synced", "wb") as file:
        file.write(b"x" * 5000)
        file.flush()
        os.fsync(file.fileno())
    (drive.place / "forgotten").write_bytes(b"x" * 5000)
    assert drive.lose_power()
    assert (drive.place / "synced").read_bytes() == b"x" * 5000
    assert not (drive.place / "forgotten").exists() or not (drive.place / "forgotten").read_bytes().strip(b"\0")
    assert not drive.read_only


def test_a_disk_remounts_although_another_namespace_has_copied_its_mount(drive: Disk) -> None:
    holder = ["unshare", "--mount", "--propagation", "private", "sh", "-c", "echo; cat"]
    with subprocess.Popen(holder, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        other.stdout.readline()
        drive.prepare_witnesses()
        assert drive.lose_power()


def test_a_simulated_power_loss_is_detected_after_an_earlier_disk_failure(drive: Disk) -> None:
    drive.prepare_witnesses()
    sync_file_system(drive.place)
    assert not drive.lose_power()
    drive.fail()  # the witness files that were just removed reappear
    drive.remount()
    drive.prepare_witnesses()
    assert drive.lose_power()


def test_a_simulated_power_loss_reports_when_no_data_was_lost(drive: Disk) -> None:
    drive.prepare_witnesses()
    sync_file_system(drive.place)
    assert not drive.lose_power()


def test_a_failed_disk_is_read_only_until_it_is_remounted(drive: Disk) -> None:
    (drive.place / "file").write_text("there")
    sync_file_system(drive.place)
    drive.fail()
    assert drive.read_only
    drive.remount()
    assert not drive.read_only
    assert (drive.place / "file").read_text() == "there"


def test_a_filled_disk_has_only_the_requested_space_left(drive: Disk) -> None:
    drive.fill(leave=1 << 20)
    assert drive.full
    assert drive.free_bytes <= 1 << 20
    with pytest.raises(OSError, match="No space left"):
        (drive.place / "file").write_bytes(bytes(8 << 20))
    drive.empty()
    assert not drive.full
    assert drive.free_bytes > 1 << 30


def test_a_write_to_a_frozen_disk_blocks_until_the_thaw(drive: Disk) -> None:
    drive.freeze()
    done = threading.Event()
    writer = threading.Thread(target=lambda: (drive.write_s(), done.set()))
    writer.start()
    assert not done.wait(0.5)
    drive.thaw()
    assert done.wait(30)
    writer.join()
