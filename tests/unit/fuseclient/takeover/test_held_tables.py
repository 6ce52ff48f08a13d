"""The takeover records of the inodes that the kernel holds."""

from __future__ import annotations

import contextlib
import errno
import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from keelfs.client.session.held_inodes import HeldInodes
from keelfs.fuseclient.takeover.records import open_records


def test_a_full_disk_is_not_tried_for_each_inode(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    records = open_records(tmp_path, continues=False)
    with contextlib.closing(records.slots):
        with monkeypatch.context() as full:
            full.setattr(os, "posix_fallocate", allocate := Mock(side_effect=OSError(errno.ENOSPC, "full")))
            for ino in range(2, 1000):
                records.top.held.save(ino, bytes(8))
        assert allocate.call_count == 1
        for ino in range(1000, 3000):
            records.top.held.save(ino, bytes(8))
    successor = open_records(tmp_path, continues=True)
    with contextlib.closing(successor.slots):
        successor.top.held.attach(held := Mock())
        held.births.put.assert_any_call(2999, bytes(8))


def test_the_position_outlasts_records_that_had_no_room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    records = open_records(tmp_path, continues=False)
    with contextlib.closing(records.slots), monkeypatch.context() as full:
        records.top.set_position(b"older")
        full.setattr(os, "posix_fallocate", Mock(side_effect=OSError(errno.ENOSPC, "full")))
        for fh in range(10_000):
            records.top.opened(2, fh, 0)
        records.top.set_position(b"newer")
    successor = open_records(tmp_path, continues=True)
    with contextlib.closing(successor.slots):
        assert (successor.were_lost, successor.top.position) == (True, b"newer")


@pytest.mark.parametrize("is_complete", [True, False])
def test_a_reopened_volume_still_refuses_if_the_tables_are_incomplete(tmp_path: Path, is_complete: bool) -> None:
    records = open_records(tmp_path, continues=False)
    with contextlib.closing(records.slots):
        records.add("v").held.attach(held := HeldInodes())
        held.note_lost(7, bytes(8))
        if not is_complete:
            records.held_marks.set_incomplete()
    successor = open_records(tmp_path, continues=True)
    with contextlib.closing(successor.slots):
        successor.remove("v")
        successor.add("v").held.attach(held := HeldInodes())
        assert held.is_lost(8) != is_complete
