"""Stopping the server whose directory a new mirror replaces."""

from __future__ import annotations

import fcntl
from pathlib import Path

import pytest

from keelfs.admin.mirror import mirroring
from keelfs.admin.node import group_directory
from keelfs.base.errors import ClientError

_NO_PROCESS = 1 << 23  # above PID_MAX_LIMIT


def test_a_server_in_another_pid_namespace_does_not_count_as_stopped(tmp_path: Path) -> None:
    lock = group_directory.lock(tmp_path)
    lock.parent.mkdir()
    lock.write_text(f"{_NO_PROCESS}\n")
    with lock.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        with pytest.raises(ClientError, match="stop it there"):
            mirroring.stop(tmp_path)
    mirroring.stop(tmp_path)
