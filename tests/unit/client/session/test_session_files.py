"""Which recorded sessions a new mount may end."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from keelfs.base.mount_table import MountedAt
from keelfs.client.session import session_files
from keelfs.client.session.session_files import SUFFIX, SessionFiles
from keelfs.client.volume_url import VolumeUrl
from keelfs.config import mounted

URL = VolumeUrl.parse("keel://127.0.0.1/vol/sub")


def die(directory: Path, state_dir: Path | None = None, session: int = 7) -> None:
    files, secret = SessionFiles("place", directory, state_dir), bytes([session])
    files.add(URL, session, secret)
    files.leave_open(secret, "")


def abandoned(directory: Path, state_dir: Path | None = None, place: str = "place") -> list[int]:
    return sorted(file.session for file in SessionFiles(place, directory, state_dir).abandoned())


def test_only_the_sessions_of_a_dead_mount_in_the_same_place_are_abandoned(tmp_path: Path) -> None:
    die(tmp_path, session=7)
    die(tmp_path, session=8)
    (alive := SessionFiles("place", tmp_path)).add(URL, 9, b"alive")
    assert (abandoned(tmp_path), abandoned(tmp_path, place="other")) == ([7, 8], [])
    alive.remove(b"alive")
    assert len(list(tmp_path.iterdir())) == 2


def test_a_copy_of_a_file_proves_nothing(tmp_path: Path) -> None:
    (original := tmp_path / "original").mkdir()
    die(original)
    assert abandoned(shutil.copytree(original, tmp_path / "copy")) == []


def test_a_session_with_a_holder_is_abandoned_only_in_its_state_directory(tmp_path: Path) -> None:
    for name in ("state", "other"):
        (tmp_path / name).mkdir()
    die(tmp_path, tmp_path / "state")
    assert [abandoned(tmp_path, state) for state in (None, tmp_path / "other", tmp_path / "state")] == [[], [], [7]]


@pytest.mark.parametrize("has_holder", [False, True])
def test_a_session_from_another_boot_is_abandoned_only_on_the_same_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_holder: bool
) -> None:
    die(tmp_path, tmp_path / "lost at the reboot" if has_holder else None)
    monkeypatch.setattr(session_files, "boot_id", lambda: "another")
    assert abandoned(tmp_path) == [7]
    monkeypatch.setattr(session_files, "machine_id", lambda: "another")
    assert abandoned(tmp_path) == []


@pytest.mark.parametrize("text", ["", "[]", '{"session": 1}', "[" * 10_000])
@pytest.mark.usefixtures("deep_recursion")
def test_an_invalid_file_is_ignored(tmp_path: Path, text: str) -> None:
    (tmp_path / f"place-1{SUFFIX}").write_text(text)
    assert abandoned(tmp_path) == []


def test_the_files_of_forgotten_places_are_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session_files, "FILES_MAX", 2)
    for session in range(1, 5):
        die(tmp_path, session=session)
    abandoned(tmp_path, place="other")
    assert len(list(tmp_path.iterdir())) == 2


@pytest.mark.parametrize(
    ("fstype", "mountpoint", "is_used"), [("ext4", "mnt", True), ("nfs4", "mnt", False), ("ext4", "", False)]
)
def test_a_home_is_not_used_if_it_is_shared_or_hidden_by_the_mount(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fstype: str, mountpoint: str, is_used: bool
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    home = MountedAt("0:1", str(tmp_path), fstype)
    monkeypatch.setattr(mounted, "mount_holding", lambda path: home if path.is_relative_to(tmp_path) else None)
    files = mounted.session_files(tmp_path / mountpoint, "place", None, attach=False)
    files.add(URL, 7, b"secret")
    assert bool(list(tmp_path.rglob(f"*{SUFFIX}"))) == is_used
    files.remove(b"secret")
