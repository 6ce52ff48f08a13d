"""When commands follow a symbolic link that is stored in a volume."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from keelfs.base import user_namespace
from keelfs.base.user_namespace import IdRange
from keelfs.config import target


def test_an_administrator_in_a_rootless_container_follows_no_link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    inside = {"uid_map": os.geteuid(), "gid_map": os.getegid()}
    monkeypatch.setattr(user_namespace, "id_ranges", lambda _, table: [IdRange(inside[table], 33, 1)])
    monkeypatch.setattr(target, "keelfs_mounts", lambda _: [target.MountTableEntry(tmp_path, "keel://host/main")])
    (tmp_path / "victim").mkdir()
    (link := tmp_path / "link").symlink_to("victim")
    assert target.located(str(link)) == link
