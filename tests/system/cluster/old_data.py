"""Fills a volume of an old release, and describes what it has stored."""

from __future__ import annotations

import hashlib
import os
import random
import stat
import struct
from pathlib import Path

from keelfs.raft.log.disk import RealDisk
from keelfs.raft.log.identity import load_identity
from keelfs.raft.log.record import DATA
from keelfs.raft.log.recovery import read_entries

#: user::rwx user:1001:r-x group::r-x mask::r-x other::---
ACL = struct.pack("<I" + "HHi" * 5, 2, 1, 7, -1, 2, 5, 1001, 4, 5, -1, 16, 5, -1, 32, 0, -1)
SIZES = {"empty": 0, "inline": 100, "block": 300_000, "large": 9_000_000}


def last_change(directory: Path) -> int:
    """Return the index of the last entry in a stopped node's log that is not Raft's own."""
    entries = read_entries(RealDisk(), str(directory / "wal"), load_identity(RealDisk(), str(directory)).owner)
    return max([entry.index for entry in entries if entry.kind == DATA], default=0)


def fill(root: Path) -> None:
    (project := root / "project").mkdir()
    os.setxattr(project, "system.posix_acl_access", ACL)
    os.setxattr(project, "system.posix_acl_default", ACL)
    for name, size in SIZES.items():
        (project / name).write_bytes(random.Random(name).randbytes(size // 2) + b"a" * (size // 2))
    (root / "packed").mkdir()
    for number in range(200):
        (root / f"packed/{number}").write_bytes(random.Random(number).randbytes(6000))
    with open(project / "sparse", "wb") as file:
        file.seek(70 << 20)
        file.write(b"end")
    os.link(project / "block", root / "second name")
    os.symlink("project/large", root / "link")
    os.mkfifo(root / "fifo")
    os.setxattr(project / "inline", "user.note", b"kept")
    (project / "removed").write_bytes(b"in the trash" * 1000)
    (project / "removed").unlink()


def tree(root: Path) -> dict[str, object]:
    """Describe all files below a directory, in the order of its listings."""
    files: dict[str, object] = {}
    for folder, directories, names in os.walk(root):
        files[f"listing of {Path(folder).relative_to(root)}"] = os.listdir(folder)
        for path in [Path(folder, name) for name in (*directories, *names)]:
            about = path.lstat()
            content = os.readlink(path) if path.is_symlink() else ""
            if stat.S_ISREG(about.st_mode):
                content = hashlib.sha256(path.read_bytes()).hexdigest()
            xattrs = {} if path.is_symlink() else {name: os.getxattr(path, name) for name in os.listxattr(path)}
            numbers = about.st_mode, about.st_uid, about.st_gid, about.st_nlink, about.st_size, about.st_mtime_ns
            files[str(path.relative_to(root))] = (*numbers, content, xattrs)
    return files


def bytes_in(directory: Path) -> dict[Path, str]:
    """Return a digest of each file. LMDB's table of readers has no data, and every reader rewrites it."""
    files = [path for path in directory.rglob("*") if path.is_file() and path.name != "lock.mdb"]
    return {path: hashlib.sha256(path.read_bytes()).hexdigest() for path in files}
