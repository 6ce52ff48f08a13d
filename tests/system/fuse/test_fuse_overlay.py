"""overlayfs with its upper directory on KeelFS, as containers keep their layers, beside one on a local file system."""

from __future__ import annotations

import contextlib
import os
import stat
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.kit.real.cluster import Cluster

WORK = """
set -e
echo more >> big; rm gone; mv d/f1 d/f2; rm d/f3; echo again > d/f3; ln d/f4 e/linked
rm -r e/sub; mkdir e/sub; touch e/sub/new; chmod 600 d/f5; chown 5:6 d/f6; truncate -s 1 d/f7
setfattr -n user.mine -v 2 d/f8; touch -d @0 d/f9; mkfifo pipe
"""


@contextlib.contextmanager
def overlay(lower: Path, upper: Path, at: Path, options: str) -> Iterator[None]:
    for path in (at, upper / "up", upper / "work"):
        path.mkdir(parents=True, exist_ok=True)
    layers = f"lowerdir={lower},upperdir={upper}/up,workdir={upper}/work{options}"
    subprocess.run(["mount", "-t", "overlay", "overlay", "-o", layers, at], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", at], check=True)


def contents(top: Path) -> dict[str, tuple[object, ...]]:
    found: dict[str, tuple[object, ...]] = {}
    for folder, folders, files in os.walk(top):
        for name in [*folders, *files]:
            path = Path(folder, name)
            kept = path.lstat()
            data = path.read_bytes() if stat.S_ISREG(kept.st_mode) else b""
            named = tuple(sorted(os.listxattr(path)))
            found[str(path.relative_to(top))] = (kept.st_mode, kept.st_uid, kept.st_gid, kept.st_rdev, named, data)
    return found


@pytest.mark.full
@pytest.mark.parametrize("options", ["", ",redirect_dir=on,metacopy=on,index=on", ",userxattr"], ids=["plain", "all", "user"])
def test_overlayfs_keeps_its_changes_here(cluster: Cluster, here: Path, options: str) -> None:
    lower = cluster.home / f"lower{options}".replace(",", "-").replace("=", "-")
    for folder in ("d", "e/sub"):
        (lower / folder).mkdir(parents=True)
        for number in range(10):
            (lower / folder / f"f{number}").write_text(f"{number}\n")
    (lower / "gone").touch()
    (lower / "big").write_bytes(os.urandom(3 << 20))
    seen = []
    for upper in (lower.with_name(f"{lower.name}-upper"), here):
        at = lower.with_name(f"{lower.name}-merged")
        with overlay(lower, upper, at, options):
            subprocess.run(["sh", "-c", WORK], cwd=at, check=True)
            before = contents(at)
        with overlay(lower, upper, at, options):
            assert contents(at) == before
        seen.append((before, contents(upper / "up")))
    assert seen[1] == seen[0]
    assert seen[1][1]["gone"][0] == stat.S_IFCHR
