"""For the tests with a server in this process."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.unit.metaserver.archived import Bucket


@pytest.fixture
def bucket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Bucket:
    """Its cluster uploads, retries and looks at its volumes without delay."""
    for name in ("archiver.INTERVAL_S", "volume_backups.INTERVAL_S", "volume_backups.ROUND_S"):
        monkeypatch.setattr(f"keelfs.metaserver.backup.{name}", 0.02)
    return Bucket(tmp_path / "objects")
