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
        first, second = cluster.mount("one"), cluster.mount("two")
        first.chmod(0o777)
        yield first, second


def describe_tree(top: Path) -> dict[str, tuple[object, ...]]:
    """Return everything that a restore must bring back. Directory mtimes are left out, because removals change them."""
    entries = {}
    for path in sorted([top, *top.rglob("*")]):
        status = path.lstat()
        times = () if path.is_dir() else (status.st_mtime_ns,)
        xattrs = () if path.is_symlink() else tuple((name, os.getxattr(path, name)) for name in sorted(os.listxattr(path)))
        data = b"" if path.is_dir() or path.is_symlink() else path.read_bytes()
        entries[str(path)] = (
            status.st_ino,
            status.st_mode,
            status.st_uid,
            status.st_gid,
            status.st_nlink,
            *times,
            xattrs,
            data,
        )
    return entries


def test_a_removed_tree_is_restored_from_the_trash_unchanged(mounts: tuple[Path, Path]) -> None:
    first, second = mounts
    top = first / "project"
    (top / "src" / "deep").mkdir(parents=True)
    for number in range(20):
        (top / "src" / f"f{number}").write_bytes(os.urandom(number * 7000))
    (top / "src" / "deep" / ("n" * 255)).write_text("a long name")
    os.symlink("src/f1", top / "link")
    os.setxattr(top / "src" / "f2", "user.color", b"blue")
    os.chown(top / "src" / "f3", ALICE.uid, ALICE.gid)
    subprocess.run(["setfacl", "-m", f"u:{BOB.uid}:r", str(top / "src" / "f4")], check=True)
    os.utime(top / "src" / "f5", ns=(1, 2))
    before = describe_tree(top)
    with (top / "src" / "f6").open("rb") as still_open:
        shutil.rmtree(top)
        assert os.fstat(still_open.fileno()).st_nlink in (0, 1)  # 1 when the trash has it
        assert len(still_open.read()) == 6 * 7000
    assert "project" not in os.listdir(second)
    listed = json.loads(keelfs("trash", "list", first, "--json").stdout)
    assert {item["path"] for item in listed} >= {"project", "project/src/f1", "project/src/deep/" + "n" * 255}
    keelfs("trash", "restore", second, "project")
    assert describe_tree(top) == before
    assert describe_tree(second / "project").keys() == {name.replace(str(first), str(second), 1) for name in before}
    assert json.loads(keelfs("trash", "list", first / "project", "--json").stdout) == []
    for number, mount in enumerate(mounts):
        (mount / "project" / "src" / f"new{number}").write_text("it is a directory like any other")


def test_a_restored_directory_works_again_for_a_program_inside_it(mounts: tuple[Path, Path]) -> None:
    """Regression: the kernel that had removed the directory showed it as empty and refused creates while it was cached."""
    top = mounts[0] / "stood-in"
    top.mkdir()
    (top / "f").write_text("x")
    fd = os.open(top, os.O_RDONLY)
    try:
        shutil.rmtree(top)
        keelfs("trash", "restore", mounts[0], "stood-in")
        assert os.listdir(top) == ["f"]
        (top / "new").write_text("y")
    finally:
        os.close(fd)
    assert sorted(os.listdir(top)) == ["f", "new"]


def test_the_trash_is_hidden_from_listings_and_tree_walks(mounts: tuple[Path, Path]) -> None:
    first = mounts[0]
    (first / "gone").write_text("x")
    (first / "gone").unlink()
    for top in mounts:
        assert ".trash" not in os.listdir(top)
        search = subprocess.run(["find", str(top), "-name", "*gone*"], capture_output=True, text=True, check=True)
        assert search.stdout == ""
        assert len(list((top / ".trash").iterdir())) >= 1


def test_users_can_list_restore_and_purge_only_their_own_trash(mounts: tuple[Path, Path]) -> None:
    first, second = mounts

    def use(top: Path) -> list[str]:
        (top / "mine").write_text("old")
        (top / "new").write_text("new")
        (top / "new").replace(top / "mine")  # as an editor saves
        (user_trash,) = [hour / str(os.getuid()) for hour in (top / ".trash").iterdir() if (hour / str(os.getuid())).exists()]
        (trashed,) = user_trash.iterdir()
        assert trashed.read_text() == "old"
        trashed.rename(top / "mine.old")
        (top / "mine").unlink()
        (removed,) = wait_for(lambda: list(user_trash.iterdir()), "the write-back, if the mount has a lease by now")
        removed.unlink()
        return [str(user_trash), *os.listdir(user_trash)]

    answer = as_user(ALICE, lambda: use(first))
    assert len(answer) == 1, answer
    user_trash = answer[0].replace(str(first), str(second), 1)
    assert refusal_to(BOB, lambda: os.listdir(user_trash)) == errno.EACCES
    assert (second / "mine.old").read_text() == "old"
    assert os.listdir(user_trash) == []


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


def test_a_restore_does_not_overwrite_a_name_that_is_in_use_again(mounts: tuple[Path, Path]) -> None:
    first, _ = mounts
    (first / "notes").write_text("old")
    (first / "notes").unlink()
    (first / "notes").write_text("new")
    (first / "elsewhere").mkdir()
    refusal = keelfs("trash", "restore", first, "notes", check=False)
    assert refusal.returncode == 1
    assert "the name is in use" in refusal.stderr
    assert "--to" in refusal.stderr
    keelfs("trash", "restore", first, "notes", "--to", first / "elsewhere")
    assert [(first / name).read_text() for name in ("notes", "elsewhere/notes")] == ["new", "old"]


def test_file_remove_removes_a_tree_and_open_files_stay_readable(mounts: tuple[Path, Path]) -> None:
    first, second = mounts
    (first / "big" / "sub").mkdir(parents=True)
    for number in range(50):
        (first / "big" / "sub" / str(number)).write_text("data")
    before = describe_tree(first / "big")
    assert len(os.listdir(second / "big" / "sub")) == 50
    answer = json.loads(keelfs("file", "remove", first / "big", "--json").stdout)
    assert answer == {"path": "big", "files": 50, "directories": 2, "bytes": 50 * 4096, "in_trash": True}
    wait_for(lambda: not (second / "big").exists(), "the other mount to hear of it")
    keelfs("trash", "restore", first, "big")
    assert describe_tree(first / "big") == before
    with (second / "big" / "sub" / "7").open("r+") as still_open:
        keelfs("file", "remove", first / "big", "--skip-trash", "--wait")
        assert still_open.read() == "data"
        still_open.write("more")
        still_open.flush()
        os.fsync(still_open.fileno())
    assert not (first / "big").exists()
    assert "big" not in {item["path"] for item in json.loads(keelfs("trash", "list", first, "--json").stdout)}
