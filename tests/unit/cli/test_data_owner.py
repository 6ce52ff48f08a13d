"""Root runs a command on the data directory of a service user."""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from keelfs.admin.mirror import mirroring
from keelfs.base import link_guard
from keelfs.base.background import start_in_background
from keelfs.base.errors import ClientError
from keelfs.cli.data_owner import preserving_owner
from keelfs.cli.main import make_app
from tests.own_mounts import enter_namespace

pytestmark = pytest.mark.needs("namespaces", "other-users")

USER, GROUP = 4321, 4322


@pytest.fixture
def home(tmp_path: Path) -> Path:
    (directory := tmp_path / "service").mkdir()
    os.chown(directory, USER, GROUP)
    return directory


@contextlib.contextmanager
def outsider() -> Iterator[Callable[..., Any]]:
    """Yield a function that makes calls in another thread, which a later guard does not affect."""
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()  # starts the thread
        yield lambda *call: pool.submit(*call).result()


def in_own_thread(test: Callable[..., None]) -> Callable[..., None]:
    """Run a test in a new thread, because a thread never leaves the guard's mount namespace."""

    @functools.wraps(test)
    def run(**fixtures: Any) -> None:
        with outsider() as outside:
            outside(functools.partial(test, **fixtures))

    return run


def owners(directory: Path) -> set[tuple[int, int]]:
    return {(path.lstat().st_uid, path.lstat().st_gid) for path in (directory, *directory.rglob("*"))}


@in_own_thread
def test_offline_commands_leave_nothing_that_belongs_to_root(home: Path) -> None:
    for command in (
        "cluster init --name n1 --listen 127.0.0.1:7420 --insecure",
        "cluster waive 9",
        "cluster recover --yes-i-accept-data-loss",
    ):
        words = [*command.split(), "--data", str(home / "n1")]
        make_app(words)(words, standalone_mode=False)
        assert owners(home) == {(USER, GROUP)}, command


@in_own_thread
def test_the_data_directory_keeps_its_owner_if_a_command_replaces_it_and_then_fails(home: Path) -> None:
    def replace_and_fail() -> None:
        with preserving_owner(home):
            link_guard.move_aside(home, home.with_name("old"))
            (home / "state").mkdir(parents=True)
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        replace_and_fail()
    assert owners(home) == {(USER, GROUP)}


@in_own_thread
def test_restoring_ownership_skips_link_targets_and_files_that_root_already_owned(
    home: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (secrets := home.with_name("secrets")).mkdir()
    for file in (secrets / "one", secrets / "two", home / "older"):
        file.touch()
    with outsider() as outside, preserving_owner(home):
        (home / "directory").symlink_to(secrets)
        (home / "file").symlink_to(secrets / "one")
        outside(os.link, secrets / "two", home / "name")
    assert owners(secrets) == owners(home / "older") == {(0, 0)}
    assert f"chown -R {USER}:{GROUP} {home}" in capsys.readouterr().err


@in_own_thread
def test_an_existing_root_owned_file_is_not_chowned_if_renamed_during_a_command(home: Path) -> None:
    (secret := home / "secret").touch()
    os.utime(secret, (0, 0))
    with preserving_owner(home):
        renamed = secret.rename(home / "new")
    assert owners(renamed) == {(0, 0)}


@pytest.mark.parametrize("uid", [0, USER])
@pytest.mark.parametrize(("name", "target"), [("node.json", "admin.key"), ("state/keelfs.lock", "admin.key"), ("wal", ".")])
@in_own_thread
def test_root_does_not_follow_symlinks_in_the_owners_directory(home: Path, name: str, target: str, uid: int) -> None:
    """Regression: a failed `cluster init` restored node.json from the link's target, and gave that copy to the owner."""
    home.with_name("admin.key").write_text("secret")
    (home / "identity.json").write_text("damaged")
    (link := home / name).parent.mkdir(exist_ok=True)
    link.symlink_to(home.parent / target)
    os.lchown(link, uid, GROUP)  # the owner can rename a link of root
    words = ["cluster", "init", "--name=n1", "--listen=127.0.0.1:7420", "--insecure", f"--data={home}"]
    with pytest.raises(ClientError, match="is a symbolic link"):
        make_app(words)(words, standalone_mode=False)
    assert link.is_symlink()


@pytest.mark.parametrize("data", ["link", "link/new", "."])
@in_own_thread
def test_root_does_not_follow_a_users_symlink_in_a_directory_owned_by_root(tmp_path: Path, data: str) -> None:
    tmp_path.chmod(0o777)
    (tmp_path / "private").mkdir()
    (tmp_path / "link").symlink_to("private")
    os.lchown(tmp_path / "link", USER, GROUP)
    with pytest.raises(ClientError, match="is a symbolic link"), preserving_owner(tmp_path / data):
        pass


@in_own_thread
def test_a_link_that_appears_after_the_check_is_not_copied(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (secret := home.with_name("admin.key")).write_text("secret")
    (home / "identity.json").write_text("damaged")
    monkeypatch.setattr("keelfs.base.link_guard._explain_links", lambda *_: (home / "node.json").symlink_to(secret))
    words = ["cluster", "init", "--name=n1", "--listen=127.0.0.1:7420", "--insecure", f"--data={home}"]
    with pytest.raises(ClientError):
        make_app(words)(words, standalone_mode=False)
    assert (home / "node.json").is_symlink()


@pytest.mark.full
@pytest.mark.parametrize("data", ["{home}/a/n1", "a/n1", "{home}-link/a/n1"])
@pytest.mark.parametrize("replaced", ["a/n1/state/file", "a/n1/state", "a/n1", "a"])
@in_own_thread
def test_root_does_not_follow_a_symlink_planted_during_the_command(
    home: Path, data: str, replaced: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for top in (home, private := home.with_name("private")):
        (top / "a/n1/state").mkdir(parents=True)
        (top / "a/n1/state/file").touch()
    os.chown(home / "a/n1", USER, GROUP)
    Path(f"{home}-link").symlink_to(home.name)  # only root can replace this one
    monkeypatch.chdir(home)
    with outsider() as outside, preserving_owner(data_path := Path(data.format(home=home))):
        (data_path / "state/file").write_text("works")
        outside(os.rename, home / replaced, home / "away")
        outside(os.symlink, private / replaced, home / replaced)
        for mode in ("r", "w"):
            with pytest.raises(OSError, match=os.strerror(errno.ELOOP)):
                (data_path / "state/file").open(mode).close()
        assert subprocess.run(["test", "-e", data_path / "state/file"], check=False).returncode == 1
        assert outside((home / "a/n1/state/file").read_text) == ""
    assert owners(private) == {(0, 0)}


@in_own_thread
def test_symlink_protection_covers_submounts_and_does_not_propagate_to_the_host(home: Path) -> None:
    def mount(place: Path) -> None:
        place.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "none", place], check=True)

    enter_namespace()
    subprocess.run(["mount", "--make-rshared", "/"], check=True)  # as under systemd
    mount(home / "early")
    with outsider() as outside, preserving_owner(home):
        outside(mount, home / "late")
        for link in (home / "link", home / "early/link", home / "late/link"):
            outside(link.symlink_to, "/")
            assert (outside(link.exists), link.exists()) == (True, False)
        assert (home / "early/link").is_symlink()


@in_own_thread
def test_a_path_with_dot_dot_is_refused(home: Path) -> None:
    with pytest.raises(ClientError, match="give a path without"), preserving_owner(home / "../other"):
        pass


@in_own_thread
def test_without_cap_sys_admin_root_may_use_only_its_own_directories(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keelfs.base.libc.call", Mock(side_effect=PermissionError(errno.EPERM, "not permitted")))
    home.parent.chmod(0o1777)
    with preserving_owner(new := home.with_name("new")):
        assert owners(new) == {(0, 0)}
    with pytest.raises(ClientError, match="CAP_SYS_ADMIN"), preserving_owner(home):
        pass


@in_own_thread
def test_root_still_follows_symlinks_in_a_venv_beside_the_data_directory(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (home / "venv").mkdir()
    (python := home / "venv/python").symlink_to(sys.executable)
    monkeypatch.setattr(sys, "prefix", str(python.parent))
    with preserving_owner(home / "n1"):
        assert python.exists()


@in_own_thread
def test_the_symlink_guard_does_not_break_symlinks_in_a_neighboring_source_checkout(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (package := home / "raft").symlink_to("/")
    monkeypatch.setattr(link_guard, "__file__", str(home / "base/link_guard.py"))
    with preserving_owner(home / "n1"):
        assert package.exists()


@in_own_thread
def test_the_symlink_guard_refuses_a_directory_that_contains_the_keelfs_installation(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home.parent.chmod(0o1777)
    monkeypatch.setattr(sys, "prefix", str(home.with_name("venv")))
    with pytest.raises(ClientError, match="is installed there"), preserving_owner(home):
        pass


@in_own_thread
def test_root_follows_no_symlink_in_a_user_owned_subdirectory_of_its_data_directory(home: Path) -> None:
    home = home.rename(home.with_name("wal"))
    home.parent.chmod(0o755)
    with preserving_owner(home.parent):
        (link := home / "link").symlink_to("/")
        assert not link.exists()


@pytest.mark.parametrize("data", ["{home}/n1", "../n1"])
@in_own_thread
def test_root_does_not_follow_a_users_symlink_through_a_relative_path(
    home: Path, data: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (home / "here").mkdir()
    monkeypatch.chdir(home / "here")
    with preserving_owner(Path(data.format(home=home))):
        (link := Path("link")).symlink_to("/")
        assert not link.exists()


def test_a_mirrors_replacement_directory_is_created_before_calling_the_source(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mirroring.group_directory, "select_directories", Mock(return_value={}))
    monkeypatch.setattr(mirroring.node_directory, "mirror_source", Mock(return_value=None))
    monkeypatch.setattr(mirroring, "create", Mock(side_effect=ClientError("no answer")))
    for _ in range(2):  # the empty directory is no obstacle
        with pytest.raises(ClientError, match="no answer"):
            mirroring.renew(Mock(), home, Mock(), Mock())
        assert Path(f"{home}.new").stat().st_mode & 0o777 == 0o700


@in_own_thread
def test_a_refused_fsck_does_not_exit_as_if_it_had_repaired(home: Path) -> None:
    (home / "state").symlink_to("/")
    words = ["fsck", f"--data={home}"]
    with pytest.raises(ClientError, match="is a symbolic link") as refused:
        make_app(words)(words, standalone_mode=False)
    assert refused.value.exit_code == 16


@in_own_thread
def test_fsck_exits_with_8_if_its_files_cannot_be_chowned(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def check(*_: object, **__: object) -> None:
        (home / "new").touch()

    monkeypatch.setattr("typer.core.TyperCommand.invoke", check)
    monkeypatch.setattr(os, "chown", Mock(side_effect=OSError(errno.EDQUOT, "over quota")))
    words = ["fsck", f"--data={home}"]
    with pytest.raises(ClientError, match="still belong to root") as failed:
        make_app(words)(words, standalone_mode=False)
    assert failed.value.exit_code == 8


@in_own_thread
def test_a_symlink_in_the_path_is_reported_before_any_tree_is_listed(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    home.parent.chmod(0o1777)
    (link := home.with_name("link")).symlink_to(home)
    os.lchown(link, USER, GROUP)
    monkeypatch.setattr(os, "scandir", Mock(side_effect=AssertionError("it lists a directory")))
    with pytest.raises(ClientError, match="is a symbolic link"), preserving_owner(link):
        pass


@pytest.mark.parametrize("command", ["up {}", "up -d {}", "demo --dir {}"])
def test_up_and_demo_refuse_a_directory_that_another_user_can_change(
    home: Path, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SUDO_UID", str(USER + 1))
    words = command.format(home / "keel").split()
    with pytest.raises(ClientError, match=f"another user can create symbolic links in {home},"):
        make_app(words)(words, standalone_mode=False)
    assert not list(home.iterdir())


@pytest.mark.parametrize(
    ("mode", "members", "acl", "is_refused"),
    [
        (0o755, ["bob"], "", False),
        (0o775, [], "", False),
        (0o775, ["bob"], "", True),
        (0o775, [], "u:7:rwx", True),
        (0o777, [], "", True),
    ],
)
def test_a_directory_that_only_the_sudo_user_can_change_is_accepted(
    home: Path, mode: int, members: list[str], acl: str, is_refused: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SUDO_UID", str(USER))
    monkeypatch.setattr("pwd.getpwuid", lambda _: Mock(pw_name="alice", pw_gid=GROUP))
    monkeypatch.setattr("grp.getgrgid", lambda gid: Mock(gr_name="alice", gr_gid=gid, gr_mem=members))
    home.chmod(mode)
    if acl:
        subprocess.run(["setfacl", "-m", acl, home], check=True)
    with pytest.raises(ClientError, match="another user") if is_refused else contextlib.nullcontext():
        link_guard.require_unexposed(home / "keel")


@pytest.mark.parametrize("path", ["keel", "new/keel"])
def test_keelfs_up_accepts_the_directories_that_it_has_created_itself(
    tmp_path: Path, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With --background, a second process checks the directories again."""
    monkeypatch.setattr("keelfs.base.background.spawn", Mock())
    before = os.umask(0o002)
    try:
        link_guard.require_unexposed(directory := tmp_path / path)
        start_in_background([], directory / "up.log")
    finally:
        os.umask(before)
    link_guard.require_unexposed(directory)
