"""Fixtures for the backup tests that run a server in this process."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.unit.metaserver.archived import Bucket


@pytest.fixture
def bucket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Bucket:
    """A bucket for backups. The intervals of uploads, retries and volume checks are shortened to 20 ms."""
    for name in ("archiver.INTERVAL_S", "volume_backups.INTERVAL_S", "volume_backups.ROUND_S"):
        monkeypatch.setattr(f"keelfs.metaserver.backup.{name}", 0.02)
    return Bucket(tmp_path / "objects")
