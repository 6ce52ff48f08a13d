"""Root runs a command on the data directory of a service user."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from keelfs.base.errors import ClientError
from keelfs.cli.data_owner import kept_for_owner
from keelfs.cli.main import make_app

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")

USER, GROUP = 4321, 4322


@pytest.fixture
def home(tmp_path: Path) -> Path:
    (made := tmp_path / "service").mkdir()
    os.chown(made, USER, GROUP)
    return made


def owners(directory: Path) -> set[tuple[int, int]]:
    return {(one.lstat().st_uid, one.lstat().st_gid) for one in (directory, *directory.rglob("*"))}


def test_offline_commands_leave_nothing_that_belongs_to_root(home: Path) -> None:
    for command in (
        "cluster init --name n1 --listen 127.0.0.1:7420 --insecure",
        "cluster waive 9",
        "cluster recover --yes-i-accept-data-loss",
    ):
        words = [*command.split(), "--data", str(home / "n1")]
        make_app(words)(words, standalone_mode=False)
        assert owners(home) == {(USER, GROUP)}, command


def test_that_holds_if_the_command_fails_or_replaces_the_directory(home: Path) -> None:
    def replace_and_fail() -> None:
        with kept_for_owner(home):
            home.rename(home.with_name("old"))
            (home / "state").mkdir(parents=True)
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        replace_and_fail()
    assert owners(home) == {(USER, GROUP)}


def test_the_owner_gets_no_older_file_and_nothing_through_links(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (secrets := home.with_name("secrets")).mkdir()
    for file in (secrets / "one", secrets / "two", home / "older"):
        file.touch()
    with kept_for_owner(home):
        (home / "directory").symlink_to(secrets)
        (home / "file").symlink_to(secrets / "one")
        (home / "name").hardlink_to(secrets / "two")
    assert owners(secrets) == owners(home / "older") == {(0, 0)}
    assert f"chown -R {USER}:{GROUP} {home}" in capsys.readouterr().err


def test_the_owner_gets_no_older_file_by_renaming_it_meanwhile(home: Path) -> None:
    (secret := home / "secret").touch()
    os.utime(secret, (0, 0))
    with kept_for_owner(home):
        renamed = secret.rename(home / "new")
    assert owners(renamed) == {(0, 0)}


@pytest.mark.parametrize(("name", "target"), [("node.json", "admin.key"), ("state/keelfs.lock", "admin.key"), ("wal", ".")])
def test_root_follows_no_link_that_the_owner_has_left(home: Path, name: str, target: str) -> None:
    """A failed `cluster init` restored node.json from the link's target, and gave that copy to the owner."""
    home.with_name("admin.key").write_text("secret")
    (home / "identity.json").write_text("damaged")
    (link := home / name).parent.mkdir(exist_ok=True)
    link.symlink_to(home.parent / target)
    with kept_for_owner(home):  # root's own link is no obstacle
        os.lchown(link, USER, GROUP)
    words = ["cluster", "init", "--name=n1", "--listen=127.0.0.1:7420", "--insecure", f"--data={home}"]
    with pytest.raises(ClientError, match="symbolic link"):
        make_app(words)(words, standalone_mode=False)
    assert link.is_symlink()


@pytest.mark.parametrize("data", ["link", "link/new", "."])
def test_nor_a_users_link_to_or_in_a_directory_of_root(tmp_path: Path, data: str) -> None:
    tmp_path.chmod(0o777)
    (tmp_path / "private").mkdir()
    (tmp_path / "link").symlink_to("private")
    os.lchown(tmp_path / "link", USER, GROUP)
    with pytest.raises(ClientError, match="symbolic link"), kept_for_owner(tmp_path / data):
        pass


def test_a_link_that_appears_after_the_check_is_not_copied(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (secret := home.with_name("admin.key")).write_text("secret")
    (home / "identity.json").write_text("damaged")
    monkeypatch.setattr("keelfs.cli.data_owner._refuse_links", lambda *_: (home / "node.json").symlink_to(secret))
    words = ["cluster", "init", "--name=n1", "--listen=127.0.0.1:7420", "--insecure", f"--data={home}"]
    with pytest.raises(ClientError):
        make_app(words)(words, standalone_mode=False)
    assert (home / "node.json").is_symlink()
