"""A directory at a name that others can guess is used only when it is the user's own."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from keelfs.base.errors import ClientError
from keelfs.config.runtime_dir import private_dir, runtime_dir


def test_it_is_made_for_its_user_alone_and_found_again(tmp_path: Path) -> None:
    made = private_dir(tmp_path / "keelfs")
    assert made.stat().st_mode & 0o777 == 0o700
    assert private_dir(made) == made


def test_a_planted_symbolic_link_is_refused(tmp_path: Path) -> None:
    (tmp_path / "theirs").mkdir(mode=0o700)
    (tmp_path / "keelfs").symlink_to("theirs")
    with pytest.raises(ClientError, match="only you can access"):
        private_dir(tmp_path / "keelfs")
    assert os.listdir(tmp_path / "theirs") == []


def test_a_directory_that_is_open_to_others_or_anothers_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "open").mkdir()
    (tmp_path / "open").chmod(0o777)
    with pytest.raises(ClientError, match="only you can access"):
        private_dir(tmp_path / "open")
    (tmp_path / "theirs").mkdir(mode=0o700)
    monkeypatch.setattr(os, "geteuid", lambda: 4711)
    with pytest.raises(ClientError, match="only you can access"):
        private_dir(tmp_path / "theirs")


def test_without_a_login_it_is_below_tmp(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)
    monkeypatch.setattr(os, "geteuid", lambda: 4711)
    (tmp_path / "keelfs-4711").symlink_to(tmp_path)
    with pytest.raises(ClientError, match="keelfs-4711 is not a directory that only you can access"):
        runtime_dir(tmp_path)
