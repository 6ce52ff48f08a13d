"""overlayfs with its upper directory on KeelFS, as for container layers, compared with one on a local file system."""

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
echo new > d/draft; mv d/draft d/f7; sleep 1.1  # the kernel then looks up the copied files again
"""


@contextlib.contextmanager
def overlay(lower: Path, upper: Path, merged: Path, options: str) -> Iterator[None]:
    for path in (merged, upper / "up", upper / "work"):
        path.mkdir(parents=True, exist_ok=True)
    layers = f"lowerdir={lower},upperdir={upper}/up,workdir={upper}/work{options}"
    mount = subprocess.run(["mount", "-t", "overlay", "overlay", "-o", layers, merged], check=False)
    if mount.returncode and "userxattr" in options and upper.stat().st_dev == lower.stat().st_dev:
        pytest.skip("needs an overlayfs with userxattr")
    mount.check_returncode()
    try:
        yield
    finally:
        subprocess.run(["umount", merged], check=True)


def contents(top: Path) -> dict[str, tuple[object, ...]]:
    entries: dict[str, tuple[object, ...]] = {}
    for folder, folders, files in os.walk(top):
        for name in [*folders, *files]:
            path = Path(folder, name)
            status = path.lstat()
            data = path.read_bytes() if stat.S_ISREG(status.st_mode) else b""
            xattr_names = tuple(sorted(os.listxattr(path)))
            entries[str(path.relative_to(top))] = (
                status.st_mode,
                status.st_uid,
                status.st_gid,
                status.st_rdev,
                xattr_names,
                data,
            )
    return entries


@pytest.mark.full
@pytest.mark.parametrize("options", ["", ",redirect_dir=on,metacopy=on,index=on", ",userxattr"], ids=["plain", "all", "user"])
def test_an_overlayfs_upper_directory_behaves_as_on_a_local_file_system(cluster: Cluster, here: Path, options: str) -> None:
    lower = cluster.home / f"lower{options}".replace(",", "-").replace("=", "-")
    for folder in ("d", "e/sub"):
        (lower / folder).mkdir(parents=True)
        for number in range(10):
            (lower / folder / f"f{number}").write_text(f"{number}\n")
    (lower / "gone").touch()
    (lower / "big").write_bytes(os.urandom(3 << 20))
    outcomes = []
    for upper in (lower.with_name(f"{lower.name}-upper"), here):
        merged = lower.with_name(f"{lower.name}-merged")
        with overlay(lower, upper, merged, options):
            subprocess.run(["sh", "-c", WORK], cwd=merged, check=True)
            before = contents(merged)
        with overlay(lower, upper, merged, options):
            assert contents(merged) == before
        outcomes.append((before, contents(upper / "up")))
    assert outcomes[1] == outcomes[0]
    assert outcomes[1][1]["gone"][0] == stat.S_IFCHR
