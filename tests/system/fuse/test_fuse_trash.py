"""The trash on real mounts: trees removed by `rm -r` can be restored, users see only their own, and tree walks skip it."""

from __future__ import annotations

import errno
import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.kit.real.cluster import Cluster, keelfs
from tests.kit.real.users import ALICE, BOB, as_user, refusal_to
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full


@pytest.fixture(scope="module")
def mounts(module_home: Path) -> Iterator[tuple[Path, Path]]:
    """Two mounts of a volume with a trash."""
    with Cluster(module_home) as cluster:
        cluster.start("--trash-days", "1")
        one, two = cluster.mount("one"), cluster.mount("two")
        one.chmod(0o777)
        yield one, two


def facts(top: Path) -> dict[str, tuple[object, ...]]:
    """All that should come back. The times of directories change with what is removed in them."""
    found = {}
    for path in sorted([top, *top.rglob("*")]):
        about = path.lstat()
        times = () if path.is_dir() else (about.st_mtime_ns,)
        names = () if path.is_symlink() else tuple((name, os.getxattr(path, name)) for name in sorted(os.listxattr(path)))
        data = b"" if path.is_dir() or path.is_symlink() else path.read_bytes()
        found[str(path)] = (about.st_ino, about.st_mode, about.st_uid, about.st_gid, about.st_nlink, *times, names, data)
    return found


def test_a_whole_tree_comes_back_as_it_was(mounts: tuple[Path, Path]) -> None:
    one, two = mounts
    top = one / "project"
    (top / "src" / "deep").mkdir(parents=True)
    for number in range(20):
        (top / "src" / f"f{number}").write_bytes(os.urandom(number * 7000))
    (top / "src" / "deep" / ("n" * 255)).write_text("a long name")
    os.symlink("src/f1", top / "link")
    os.setxattr(top / "src" / "f2", "user.color", b"blue")
    os.chown(top / "src" / "f3", ALICE.uid, ALICE.gid)
    subprocess.run(["setfacl", "-m", f"u:{BOB.uid}:r", str(top / "src" / "f4")], check=True)
    os.utime(top / "src" / "f5", ns=(1, 2))
    before = facts(top)
    with (top / "src" / "f6").open("rb") as still_open:
        shutil.rmtree(top)
        assert os.fstat(still_open.fileno()).st_nlink in (0, 1)  # 1 when the trash has it
        assert len(still_open.read()) == 6 * 7000
    assert "project" not in os.listdir(two)
    listed = json.loads(keelfs("trash", "list", one, "--json").stdout)
    assert {item["path"] for item in listed} >= {"project", "project/src/f1", "project/src/deep/" + "n" * 255}
    keelfs("trash", "restore", two, "project")
    assert facts(top) == before
    assert facts(two / "project").keys() == {name.replace(str(one), str(two), 1) for name in before}
    assert json.loads(keelfs("trash", "list", one / "project", "--json").stdout) == []
    for number, mount in enumerate(mounts):
        (mount / "project" / "src" / f"new{number}").write_text("it is a directory like any other")


def test_a_restored_directory_works_again_for_a_program_inside_it(mounts: tuple[Path, Path]) -> None:
    """The kernel that removed it makes nothing in it any more, and kept it for that, empty, as long as it was remembered."""
    top = mounts[0] / "stood-in"
    top.mkdir()
    (top / "f").write_text("x")
    held = os.open(top, os.O_RDONLY)
    try:
        shutil.rmtree(top)
        keelfs("trash", "restore", mounts[0], "stood-in")
        assert os.listdir(top) == ["f"]
        (top / "new").write_text("y")
    finally:
        os.close(held)
    assert sorted(os.listdir(top)) == ["f", "new"]


def test_programs_that_walk_over_everything_do_not_meet_it(mounts: tuple[Path, Path]) -> None:
    one = mounts[0]
    (one / "gone").write_text("x")
    (one / "gone").unlink()
    for top in mounts:
        assert ".trash" not in os.listdir(top)
        found = subprocess.run(["find", str(top), "-name", "*gone*"], capture_output=True, text=True, check=True)
        assert found.stdout == ""
        assert len(list((top / ".trash").iterdir())) >= 1


def test_users_see_take_back_and_remove_their_own(mounts: tuple[Path, Path]) -> None:
    one, two = mounts

    def use(top: Path) -> list[str]:
        (top / "mine").write_text("old")
        (top / "new").write_text("new")
        (top / "new").replace(top / "mine")  # as an editor saves
        (place,) = [hour / str(os.getuid()) for hour in (top / ".trash").iterdir() if (hour / str(os.getuid())).exists()]
        (kept,) = place.iterdir()
        assert kept.read_text() == "old"
        kept.rename(top / "mine.old")
        (top / "mine").unlink()
        (removed,) = wait_for(lambda: list(place.iterdir()), "the write-back, if the mount has a lease by now")
        removed.unlink()
        return [str(place), *os.listdir(place)]

    answer = as_user(ALICE, lambda: use(one))
    assert len(answer) == 1, answer
    place = answer[0].replace(str(one), str(two), 1)
    assert refusal_to(BOB, lambda: os.listdir(place)) == errno.EACCES
    assert (two / "mine.old").read_text() == "old"
    assert os.listdir(place) == []


def test_the_trash_itself_cannot_be_changed(mounts: tuple[Path, Path]) -> None:
    (mounts[0] / "gone").write_text("x")
    (mounts[0] / "gone").unlink()
    trash = mounts[1] / ".trash"
    hour = max(trash.iterdir())
    for act in (
        lambda: (trash / "x").write_text("x"),
        lambda: (hour / "0" / "x").write_text("x"),
        lambda: trash.rename(mounts[1] / "x"),
        lambda: hour.rmdir(),
        lambda: trash.chmod(0o777),
    ):
        with pytest.raises(PermissionError) as refused:
            act()
        assert refused.value.errno == errno.EPERM


def test_a_name_that_is_taken_again_is_left_alone(mounts: tuple[Path, Path]) -> None:
    one, _ = mounts
    (one / "notes").write_text("old")
    (one / "notes").unlink()
    (one / "notes").write_text("new")
    (one / "elsewhere").mkdir()
    done = keelfs("trash", "restore", one, "notes", check=False)
    assert done.returncode == 1
    assert "the name is in use" in done.stderr
    assert "--to" in done.stderr
    keelfs("trash", "restore", one, "notes", "--to", one / "elsewhere")
    assert [(one / name).read_text() for name in ("notes", "elsewhere/notes")] == ["new", "old"]


def test_one_command_removes_a_tree_and_open_files_stay_readable(mounts: tuple[Path, Path]) -> None:
    one, two = mounts
    (one / "big" / "sub").mkdir(parents=True)
    for number in range(50):
        (one / "big" / "sub" / str(number)).write_text("data")
    kept = facts(one / "big")
    assert len(os.listdir(two / "big" / "sub")) == 50
    answer = json.loads(keelfs("file", "remove", one / "big", "--json").stdout)
    assert answer == {"path": "big", "files": 50, "directories": 2, "bytes": 50 * 4096, "in_trash": True}
    wait_for(lambda: not (two / "big").exists(), "the other mount to hear of it")
    keelfs("trash", "restore", one, "big")
    assert facts(one / "big") == kept
    with (two / "big" / "sub" / "7").open("r+") as still_open:
        keelfs("file", "remove", one / "big", "--skip-trash", "--wait")
        assert still_open.read() == "data"
        still_open.write("more")
        still_open.flush()
        os.fsync(still_open.fileno())
    assert not (one / "big").exists()
    assert "big" not in {item["path"] for item in json.loads(keelfs("trash", "list", one, "--json").stdout)}
