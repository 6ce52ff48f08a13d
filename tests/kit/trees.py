"""Fills a directory tree, and describes one so that two can be compared."""

from __future__ import annotations

import hashlib
import os
import random
from pathlib import Path
from typing import Any


def fill(root: Path, seed: int, files: int = 24) -> None:
    """Files of all sizes, small ones that live in the metadata among them; links, attributes, odd names."""
    draw = random.Random(seed)
    for number in range(files):
        folder = root / f"d{number % 4}" / f"e{number % 3}"
        folder.mkdir(parents=True, exist_ok=True)
        (folder / f"f{number}").write_bytes(draw.randbytes(draw.choice([0, 5, 4000, 5000, 300_000])))
    (root / "big").write_bytes(draw.randbytes(9 << 20))
    with open(root / "big", "r+b") as file:
        file.seek(5 << 20)
        file.write(draw.randbytes(100_000))
    os.link(root / "big", root / "d0" / "big too")
    os.symlink("d0/nowhere", root / "link")
    os.setxattr(root / "d1", "user.note", b"\0\xff")
    (root / os.fsdecode(b"\xff\xfe name")).write_bytes(b"x")
    os.utime(root / "big", ns=(1, 1_234_567_890_123_456_789))


def seen(root: Path) -> dict[str, Any]:
    """All that a user can know of what is below `root`."""
    found: dict[str, Any] = {}
    first_names: dict[int, str] = {}
    for folder, folders, files in os.walk(root):
        folders.sort()
        for name in (".", *sorted([*folders, *files])):
            path = Path(folder, name)
            about, key = path.lstat(), str(path.relative_to(root))
            content: object = os.readlink(path) if path.is_symlink() else None
            if path.is_file() and not path.is_symlink():
                content = hashlib.sha256(path.read_bytes()).hexdigest()
            attributes = {
                one: os.getxattr(path, one, follow_symlinks=False) for one in os.listxattr(path, follow_symlinks=False)
            }
            facts = (
                about.st_mode,
                about.st_uid,
                about.st_gid,
                about.st_size,
                about.st_blocks,
                about.st_mtime_ns,
                about.st_ctime_ns,
            )
            found[key] = (*facts, first_names.setdefault(about.st_ino, key), attributes, content)
    return found


def sums(top: Path) -> dict[str, str]:
    return {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in sorted(top.iterdir())}
