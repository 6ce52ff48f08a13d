"""A directory with a predictable name is used only if it is private to the user."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from keelfs.base.errors import ClientError
from keelfs.config.runtime_dir import private_dir, runtime_dir


def test_private_dir_is_created_with_mode_0700_and_reused(tmp_path: Path) -> None:
    directory = private_dir(tmp_path / "keelfs")
    assert directory.stat().st_mode & 0o777 == 0o700
    assert private_dir(directory) == directory


def test_a_symlink_planted_as_the_runtime_directory_is_refused(tmp_path: Path) -> None:
    (tmp_path / "theirs").mkdir(mode=0o700)
    (tmp_path / "keelfs").symlink_to("theirs")
    with pytest.raises(ClientError, match="only you can access"):
        private_dir(tmp_path / "keelfs")
    assert os.listdir(tmp_path / "theirs") == []


def test_private_dir_refuses_a_world_writable_directory_or_another_owner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "open").mkdir()
    (tmp_path / "open").chmod(0o777)
    with pytest.raises(ClientError, match="only you can access"):
        private_dir(tmp_path / "open")
    (tmp_path / "theirs").mkdir(mode=0o700)
    monkeypatch.setattr(os, "geteuid", lambda: 4711)
    with pytest.raises(ClientError, match="only you can access"):
        private_dir(tmp_path / "theirs")


def test_runtime_dir_falls_back_to_tmp_without_xdg_runtime_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)
    monkeypatch.setattr(os, "geteuid", lambda: 4711)
    (tmp_path / "keelfs-4711").symlink_to(tmp_path)
    with pytest.raises(ClientError, match="keelfs-4711 is not a directory that only you can access"):
        runtime_dir(tmp_path)
