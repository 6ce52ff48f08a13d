"""Root must not run a program that another user can change."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

import keelfs
from keelfs.admin.mounting import installation
from keelfs.base.errors import ClientError
from keelfs.cli.commands.mount import install_mount_helper

pytestmark = pytest.mark.needs("other-users")


@pytest.fixture
def top() -> Iterator[Path]:
    """A tree in which `env/lib` has a module, a symlink to `source`, and symlink loops."""
    if [(info.st_uid, info.st_mode & 0o1022) for info in map(os.stat, ("/", "/tmp"))] != [(0, 0), (0, 0o1022)]:
        pytest.skip("/ or /tmp has an unusual owner or mode")
    with TemporaryDirectory(dir="/tmp") as name:
        root = Path(name)
        for directory in ("env", "env/lib", "source", "unrelated"):
            (root / directory).mkdir(mode=0o755)
        for file in ("env/lib/module.py", "source/other.py"):
            (root / file).touch(mode=0o644)
        for link, target in (("linked", "../../source"), ("here", "."), ("loop", "loop")):
            (root / "env/lib" / link).symlink_to(target)
        yield root


def test_an_installation_that_only_root_can_change_is_accepted(top: Path) -> None:
    (top / "unrelated").chmod(0o777)
    assert installation.find_unsafe_path([top / "env/lib", top / "env/missing.zip"]) is None


@pytest.mark.parametrize("name", [".", "env", "env/lib", "env/lib/module.py", "source", "source/other.py"])
@pytest.mark.parametrize("writable_by", ["owner", "group", "others"])
def test_any_path_component_that_others_can_change_is_reported(top: Path, name: str, writable_by: str) -> None:
    path = top / name
    if writable_by == "owner":
        os.chown(path, 1000, 0)
    else:
        path.chmod(path.stat().st_mode | (0o020 if writable_by == "group" else 0o002))
    assert installation.find_unsafe_path([top / "env/lib"]) == path


def test_a_path_in_a_sticky_directory_is_safe_only_if_it_exists_and_root_owns_it(top: Path) -> None:
    (top / "env").chmod(0o1777)
    assert installation.find_unsafe_path([top / "env/lib"]) is None
    assert installation.find_unsafe_path([top / "env/missing.zip"]) == top / "env"
    (link := top / "env/link").symlink_to("lib")
    os.lchown(link, 1000, 0)
    assert installation.find_unsafe_path([link]) == link


def test_a_symlink_loop_does_not_hide_a_users_directory(top: Path) -> None:
    (top / "env/lib/plugin").symlink_to(top / "unrelated/plugin")
    (top / "unrelated/plugin").symlink_to("plugin")
    os.chown(top / "unrelated", 1000, 0)
    assert installation.find_unsafe_path([top / "env/lib"]) == top / "unrelated"


def test_the_installed_paths_include_the_interpreter_and_the_libraries() -> None:
    for file in (sys.executable, os.__file__, pytest.__file__, keelfs.__file__):
        assert any(Path(file).is_relative_to(path) for path in installation.installed_paths()), file


def test_the_mount_helper_is_not_installed_from_a_users_environment(top: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(installation, "installed_paths", lambda: [top / "env"])
    os.chown(top / "env/lib/module.py", 1000, 0)
    with pytest.raises(ClientError, match=r"module\.py"):
        install_mount_helper(top / "unrelated")
    assert not os.listdir(top / "unrelated")
    install_mount_helper(top / "unrelated", force=True)
    assert sorted(os.listdir(top / "unrelated")) == ["mount.fuse.keelfs", "mount.keelfs", "umount.fuse.keelfs"]


def test_a_long_symlink_is_followed_and_an_endless_one_is_refused(top: Path) -> None:
    (top / "unrelated").chmod(0o777)
    (top / "env/lib/far").symlink_to("../lib/" * 200 + "../../unrelated")
    assert installation.find_unsafe_path([top / "env/lib"]) == top / "unrelated"
    (top / "source/longer").symlink_to("longer/x")
    with pytest.raises(OSError, match="too many symbolic links"):
        installation.find_unsafe_path([top / "source"])


def test_the_writable_lock_file_of_uv_is_ignored_unless_a_symlink_points_to_it(top: Path) -> None:
    (lock := top / "env/.lock").touch()
    lock.chmod(0o666)
    assert installation.find_unsafe_path([top / "env"]) is None
    (top / "env/lib/locked.py").symlink_to(lock)
    assert installation.find_unsafe_path([top / "env"]) == lock


@pytest.mark.parametrize(
    ("before", "after"),
    [('PRUNEFS = "nfs" # a\n', 'PRUNEFS = "nfs fuse.keelfs" # a\n'), ('#PRUNEFS=""', '#PRUNEFS=""\nPRUNEFS="fuse.keelfs"\n')],
)
def test_hiding_mounts_from_updatedb_is_idempotent(tmp_path: Path, before: str, after: str) -> None:
    config = tmp_path / "updatedb.conf"
    assert not installation.hide_from_updatedb(config)
    config.write_text(before)
    config.chmod(0o644)
    for changes in (True, False):
        assert installation.hide_from_updatedb(config) == changes
        assert (config.read_text(), config.stat().st_mode & 0o777) == (after, 0o644)


@pytest.mark.full
@pytest.mark.parametrize("event", ["configure", "triggered"])
@pytest.mark.parametrize("before", ['PRUNEFS="nfs"\n', 'PRUNEFS="nfs fuse.keelfs"\n'])
def test_the_package_edits_updatedb_conf_and_reverts_only_its_own_change(tmp_path: Path, event: str, before: str) -> None:
    def run(script: str, argument: str) -> str:
        text = (Path(__file__).parents[3] / "packaging/scripts" / script).read_text()
        text = text.replace("/usr/lib/keelfs/bin/python", "$PYTHON").replace("systemd-sysusers", ":")
        for directory in ("/usr/lib/", "/etc/", "/run/"):
            text = text.replace(directory, f"{tmp_path}/")
        subprocess.run(["env", f"PYTHON={sys.executable}", "sh", "-c", text, script, argument], check=True)
        return config.read_text()

    for name in ("bin", "packaged"):
        (tmp_path / "keelfs" / name).mkdir(parents=True)
    (config := tmp_path / "updatedb.conf").write_text(before)
    assert run("postinst", event) == run("postrm", "upgrade") == run("postinst", event) == 'PRUNEFS="nfs fuse.keelfs"\n'
    assert run("postrm", "remove") == before
