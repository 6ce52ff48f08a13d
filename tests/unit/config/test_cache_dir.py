"""A user's default cache is private, and on a local disk."""

from __future__ import annotations

import contextlib
import shutil
from pathlib import Path

import pytest

from keelfs.base.mount_table import MountedAt
from keelfs.client.blocks.block_cache import BlockCache
from keelfs.config import cache_dir, settings


def test_the_default_cache_dir_skips_nfs_tmpfs_and_planted_symlinks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    places = [tmp_path / kind for kind in ("nfs4", "tmpfs", "xfs", "ext4")]
    for place in places:
        place.mkdir()
    (tmp_path / "xfs/keelfs-cache-33").symlink_to(tmp_path)
    monkeypatch.delenv("TMPDIR", raising=False)
    monkeypatch.setattr(cache_dir, "own_user", lambda: (33, 33))
    monkeypatch.setattr(cache_dir, "mount_holding", lambda path: MountedAt("0:1", str(path), path.name))
    assert cache_dir.default_cache_dir([*map(str, places)]) == tmp_path / "ext4/keelfs-cache-33"
    assert cache_dir.default_cache_dir([*map(str, places[:3])]) is None


@pytest.mark.parametrize("is_link", [False, True])
async def test_a_cache_dir_replaced_by_an_attacker_is_neither_read_nor_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_link: bool
) -> None:
    name, planted = tmp_path / "cache", tmp_path / "planted"
    monkeypatch.setattr(settings, "default_cache_dir", lambda: name)
    with contextlib.closing(BlockCache(settings.Settings(cache_free="0").cache(1 << 20), "volume")) as cache:
        await cache.start()
        [disk] = cache.disks
        assert disk.put("a/old", [b"true"])
        shutil.copytree(name, planted)
        next(planted.rglob("old")).write_bytes(b"forged")
        shutil.rmtree(name)
        if is_link:
            name.symlink_to(planted)
        else:
            planted.rename(name).chmod(0o777)
        assert disk.read("a/old") is None
        assert not disk.put("a/new", [b"secret"])
        assert not disk.probe()

        name.rename(tmp_path / "away")
        assert disk.put("a/new", [b"secret"])
        assert disk.read("a/new") == b"secret"
        assert name.stat().st_mode & 0o777 == 0o700  # or the next mount would refuse it
