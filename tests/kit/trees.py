"""Fills a directory tree, and describes one so that two can be compared."""

from __future__ import annotations

import hashlib
import os
import random
from pathlib import Path
from typing import Any


def fill(root: Path, seed: int, files: int = 24) -> None:
    """Fill `root` with files of many sizes, including inline ones, and with links, extended attributes and unusual names."""
    rng = random.Random(seed)
    for number in range(files):
        folder = root / f"d{number % 4}" / f"e{number % 3}"
        folder.mkdir(parents=True, exist_ok=True)
        (folder / f"f{number}").write_bytes(rng.randbytes(rng.choice([0, 5, 4000, 5000, 300_000])))
    (root / "big").write_bytes(rng.randbytes(9 << 20))
    with open(root / "big", "r+b") as file:
        file.seek(5 << 20)
        file.write(rng.randbytes(100_000))
    os.link(root / "big", root / "d0" / "big too")
    os.symlink("d0/nowhere", root / "link")
    os.setxattr(root / "d1", "user.note", b"\0\xff")
    (root / os.fsdecode(b"\xff\xfe name")).write_bytes(b"x")
    os.utime(root / "big", ns=(1, 1_234_567_890_123_456_789))


def describe_tree(root: Path) -> dict[str, Any]:
    """Return the attributes and contents that a user can observe for each path below `root`."""
    tree: dict[str, Any] = {}
    first_names: dict[int, str] = {}
    for folder, folders, files in os.walk(root):
        folders.sort()
        for name in (".", *sorted([*folders, *files])):
            path = Path(folder, name)
            info, key = path.lstat(), str(path.relative_to(root))
            content: object = os.readlink(path) if path.is_symlink() else None
            if path.is_file() and not path.is_symlink():
                content = hashlib.sha256(path.read_bytes()).hexdigest()
            attributes = {
                xattr: os.getxattr(path, xattr, follow_symlinks=False) for xattr in os.listxattr(path, follow_symlinks=False)
            }
            facts = (
                info.st_mode,
                info.st_uid,
                info.st_gid,
                info.st_size,
                info.st_blocks,
                info.st_mtime_ns,
                info.st_ctime_ns,
            )
            tree[key] = (*facts, first_names.setdefault(info.st_ino, key), attributes, content)
    return tree


def sums(top: Path) -> dict[str, str]:
    """Return the SHA-256 of each file in `top`, by name."""
    return {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in sorted(top.iterdir())}
