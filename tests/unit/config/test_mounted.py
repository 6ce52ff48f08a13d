"""Identifying the process of a mount."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from keelfs.client.session.tls import ConnectionSecurity
from keelfs.config import mounted
from keelfs.config.mounted import MountRecord


def test_a_mount_process_is_identified_by_its_start_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither the command line nor the pid is enough: any program may import KeelFS and mount, and pids are reused."""
    monkeypatch.setattr(mounted, "runtime_dir", lambda: tmp_path)
    record = MountRecord(tmp_path / "mnt")
    assert record.pid() is None
    assert not record.is_abandoned()
    record.write("keel://here/volume", ConnectionSecurity())
    assert record.pid() == os.getpid()
    assert not record.is_abandoned()

    [path] = tmp_path.glob("*.json")
    with subprocess.Popen([sys.executable, "-c", "input('keelfs mount')"], stdin=subprocess.PIPE) as other:
        path.write_text(json.dumps({**json.loads(path.read_text()), "pid": other.pid}))
        assert record.pid() is None
        assert record.is_abandoned()
        other.communicate(b"\n")


def test_a_mount_in_another_pid_namespace_is_not_considered_dead(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: `umount` in a container aborted the host's mount, because it could not see the mount's process."""
    monkeypatch.setattr(mounted, "runtime_dir", lambda: tmp_path)
    (record := MountRecord(tmp_path / "mnt")).write("keel://here/volume", ConnectionSecurity())
    [path] = tmp_path.glob("*.json")
    path.write_text(json.dumps({**json.loads(path.read_text()), "pid": 0, "pid_namespace": "pid:[1]"}))
    assert not record.is_abandoned()
