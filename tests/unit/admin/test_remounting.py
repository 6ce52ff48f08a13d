"""`mount -o remount,ro` waits until all data is stored."""

from __future__ import annotations

import errno
from pathlib import Path
from unittest.mock import Mock

import pytest

from keelfs.admin.mounting import remounting
from keelfs.base.errors import ClientError


def test_a_repeated_remount_does_not_succeed_before_the_data_is_stored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(remounting, "mounted_at", lambda _: Mock(fstype="fuse.keelfs", options=("ro",)))
    monkeypatch.setattr("keelfs.fuseclient.kernel.mount.remount", Mock())
    monkeypatch.setattr("os.fsync", Mock(side_effect=OSError(errno.EIO, "Input/output error")))
    with pytest.raises(ClientError, match="not all changes were stored"):
        remounting.remount(str(tmp_path), ["ro"])
