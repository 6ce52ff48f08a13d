"""`keelfs file clone` on a mount: what a user sees, with the bytes compared."""

from __future__ import annotations

import errno
import hashlib
import json
import os
import random
import stat
import subprocess
from pathlib import Path

import pytest

from keelfs.base.exit_codes import ExitCode
from tests.kit.real.cluster import Cluster, keelfs
from tests.kit.real.user_commands import keelfs_as
from tests.kit.real.users import ALICE
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full


def describe_tree(top: Path) -> list[tuple[object, ...]]:
    """Return everything that a clone must preserve, in a fixed order.

    That is the attributes, xattrs, SHA-256 of the contents, and hard links.
    """
    entries: list[tuple[object, ...]] = []
    first_names: dict[int, str] = {}
    for folder, folders, files in os.walk(top):
        folders.sort()
        for name in ["", *sorted(files)]:
            path = os.path.join(folder, name) if name else folder
            relative = os.path.relpath(path, top)
            status = os.lstat(path)
            content: object = None
            if stat.S_ISLNK(status.st_mode):
                content = os.readlink(path)
            elif stat.S_ISREG(status.st_mode):
                with open(path, "rb") as file:
                    content = hashlib.file_digest(file, "sha256").hexdigest()
            xattrs = {key: os.getxattr(path, key, follow_symlinks=False) for key in os.listxattr(path, follow_symlinks=False)}
            attributes = (status.st_mode, status.st_uid, status.st_gid, status.st_size, status.st_rdev, status.st_mtime_ns)
            entries.append((relative, attributes, content, xattrs, first_names.setdefault(status.st_ino, relative)))
    return entries


def fill(top: Path) -> None:
    rng = random.Random(7)
    (top / "d/e").mkdir(parents=True)
    for n, size in enumerate((0, 100, 5000, 300_000, 5_000_000)):
        (top / f"d/f{n}").write_bytes(rng.randbytes(size))
    os.link(top / "d/f2", top / "d/e/hard")
    os.symlink("../f1", top / "d/e/soft")
    os.mknod(top / "null", 0o020666, os.makedev(1, 3))
    os.mkfifo(top / "pipe")
    os.setxattr(top / "d/f1", "user.note", b"kept")
    subprocess.run(["chown", "7:8", top / "d/f1"], check=True)
    (top / "d/f1").chmod(0o4751)
    os.utime(top / "d/f1", ns=(10**18, 10**18 + 1))
    os.utime(top / "d", ns=(10**18, 10**18 + 5))


def test_a_cloned_tree_equals_its_source_and_is_independent_of_it(cluster: Cluster, here: Path) -> None:
    fill(here / "src")
    subprocess.run(["sync", here], check=True)  # small files are stored in the background
    before = describe_tree(here / "src")
    objects = cluster.objects()
    report = json.loads(keelfs("file", "clone", here / "src", here / "copy", "--json").stdout)
    assert (report["ino"], report["inodes"]) == (os.stat(here / "copy").st_ino, 11)
    assert describe_tree(here / "copy") == before
    assert cluster.objects() == objects
    # Changing or removing files in one tree does not affect the other.
    with open(here / "src/d/f4", "r+b") as file:
        file.write(b"changed")
    (here / "copy/d/f3").write_bytes(b"other")
    assert (here / "src/d/f3").stat().st_size == 300_000
    subprocess.run(["rm", "-r", here / "src"], check=True)
    wait_for(lambda: cluster.status()["slices_pending_deletion"] == 0, "the objects of what is gone are deleted")
    after = describe_tree(cluster.mount("cold") / here.name / "copy")  # with an empty cache
    cluster.unmount("cold")
    assert [entry for entry in after if entry not in before] == [entry for entry in after if entry[0] == "d/f3"]
    assert len(after) == len(before)


def test_clone_accepts_urls_and_refuses_invalid_sources_and_targets(cluster: Cluster, here: Path) -> None:
    (here / "src").mkdir()
    (here / "src/f").write_bytes(b"x" * 10_000)
    url = f"{cluster.url}/{here.name}"
    keelfs("file", "clone", f"{url}/src/f", f"{url}/f")
    assert (here / "f").read_bytes() == b"x" * 10_000

    def refusal(source: object, target: object, **options: object) -> tuple[int, str]:
        process = keelfs("file", "clone", source, target, check=False, **options)
        assert "Traceback" not in process.stderr
        return process.returncode, process.stderr

    assert "exists" in refusal(here / "src", here / "f")[1]
    assert "inside its source" in refusal(here / "src", here / "src/x")[1]
    assert os.strerror(errno.ENOENT) in refusal(here / "none", here / "x")[1]
    code, message = refusal(f"{cluster.url}/none/f", here / "x")
    assert code == 1
    assert "'none' does not exist" in message
    assert refusal(here / "src", f"keel://{cluster.address}/other/x")[0] == 1
    assert refusal("/etc", here / "x")[0] == ExitCode.USAGE


def test_a_plain_user_owns_the_clone_and_can_clone_only_readable_files(cluster: Cluster, here: Path) -> None:
    (here / "src").mkdir()
    (here / "src/f").write_bytes(b"x")
    home = here / "home"
    home.mkdir()
    os.chown(home, ALICE.uid, ALICE.gid)
    keelfs_as(ALICE, "file", "clone", here / "src", home / "copy")
    for path in (home / "copy", home / "copy/f"):
        assert (path.stat().st_uid, path.stat().st_gid) == (ALICE.uid, ALICE.gid)
    (here / "src/f").chmod(0o600)
    refusal = keelfs_as(ALICE, "file", "clone", here / "src", home / "again", check=False)
    assert refusal.returncode == ExitCode.DENIED
    assert f"f cannot be read by user {ALICE.uid}" in refusal.stderr
    assert os.listdir(home) == ["copy"]
