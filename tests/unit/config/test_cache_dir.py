"""A user's default cache is private, and on a local disk."""

from __future__ import annotations

from pathlib import Path

import pytest

from keelfs.base.mount_table import MountedAt
from keelfs.config import cache_dir


def test_networks_memory_and_planted_names_are_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    places = [tmp_path / kind for kind in ("nfs4", "tmpfs", "xfs", "ext4")]
    for place in places:
        place.mkdir()
    (tmp_path / "xfs/keelfs-cache-33").symlink_to(tmp_path)
    monkeypatch.delenv("TMPDIR", raising=False)
    monkeypatch.setattr(cache_dir, "own_user", lambda: (33, 33))
    monkeypatch.setattr(cache_dir, "mount_holding", lambda path: MountedAt("0:1", str(path), path.name))
    assert cache_dir.default_cache_dir([*map(str, places)]) == tmp_path / "ext4/keelfs-cache-33"
    assert cache_dir.default_cache_dir([*map(str, places[:3])]) is None
