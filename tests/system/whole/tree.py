"""Scans, copies and compares directory trees as programs see them."""

from __future__ import annotations

import os
import stat
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Final

JUNCTION: Final = "attached"
#: The directory that twin.py judges. The model does not have it.
GUARDED: Final = "guarded"
#: The prefix of the names of mount points.
MOUNTED: Final = "mounted-"
#: Verbs set only times before this one. Later ones come from a clock, and so differ between the model and a volume.
SET_TIMES_END_NS: Final = 10**18


@dataclass(frozen=True, slots=True)
class Entry:
    """A file of any type.

    `first_name` is the first of its hard links in the tree. `data` holds its bytes, or the target of a symbolic link.
    """

    mode: int
    owner: tuple[int, int]
    mtime_ns: int | None
    xattrs: dict[str, bytes]
    size: int = 0
    links: int = 1
    first_name: str = ""
    data: bytes = field(default=b"", repr=False)


#: Entries by their path from the top, which is ".". A directory comes before its entries.
Tree = dict[str, Entry]


def scan(top: Path) -> Tree:
    """Read a tree or a single file. It leaves out junctions, mount points and GUARDED."""
    tree: Tree = {}
    first_names: dict[int, str] = {}

    def visit(name: str) -> None:
        path = top / name
        info = path.lstat()
        xattrs = {key: os.getxattr(path, key, follow_symlinks=False) for key in os.listxattr(path, follow_symlinks=False)}
        mtime_ns = info.st_mtime_ns if info.st_mtime_ns < SET_TIMES_END_NS else None
        attributes = info.st_mode, (info.st_uid, info.st_gid), mtime_ns, xattrs
        if stat.S_ISDIR(info.st_mode):
            tree[name] = Entry(*attributes)
            for child in sorted(os.listdir(path)):
                if child not in (JUNCTION, GUARDED) and not child.startswith(MOUNTED):
                    visit(os.path.normpath(f"{name}/{child}"))
        else:
            data = os.fsencode(path.readlink()) if stat.S_ISLNK(info.st_mode) else _read(path)
            tree[name] = Entry(*attributes, info.st_size, info.st_nlink, first_names.setdefault(info.st_ino, name), data)

    visit(".")
    return tree


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        error.filename = str(path)  # only errors of `open` include the path
        raise


def build(tree: Tree, top: Path) -> None:
    """Create a tree at a new path."""
    for name, entry in tree.items():
        path = top / name
        if stat.S_ISDIR(entry.mode):
            path.mkdir()
        elif entry.first_name != name:
            os.link(top / entry.first_name, path, follow_symlinks=False)
        elif stat.S_ISLNK(entry.mode):
            path.symlink_to(os.fsdecode(entry.data))
        else:
            path.write_bytes(entry.data)
    for name, entry in tree.items():
        _set_attributes(top / name, entry)


def _set_attributes(path: Path, entry: Entry) -> None:
    os.lchown(path, *entry.owner)
    if not stat.S_ISLNK(entry.mode):
        for inherited in os.listxattr(path):
            os.removexattr(path, inherited)
        for key, value in entry.xattrs.items():
            os.setxattr(path, key, value)
        path.chmod(stat.S_IMODE(entry.mode))
    if entry.mtime_ns is not None:
        os.utime(path, ns=(entry.mtime_ns, entry.mtime_ns), follow_symlinks=False)


def differences(actual: Tree, expected: Tree) -> list[str]:
    """Return one line for each difference between two trees."""
    lines = [f"{name} is missing" for name in expected if name not in actual]
    lines += [f"{name} should not exist" for name in actual if name not in expected]
    for name in filter(actual.__contains__, expected):
        for key in (entry_field.name for entry_field in fields(Entry)):
            actual_value, expected_value = getattr(actual[name], key), getattr(expected[name], key)
            if actual_value != expected_value:
                lines.append(f"{name}: {key} {difference(actual_value, expected_value)}")
    return lines


def difference(actual: object, expected: object) -> str:
    """Describe how two values differ. For bytes, show only the first difference."""
    if isinstance(actual, bytes) and isinstance(expected, bytes):
        at = next((at for at in range(len(expected)) if actual[at : at + 1] != expected[at : at + 1]), len(expected))
        return f"has {actual[at : at + 8]!r} at {at} of {len(actual)}, not {expected[at : at + 8]!r} of {len(expected)}"
    return f"is {actual!r:.300}, not {expected!r:.300}"


def require_equal(top: Path, expected: Tree) -> None:
    lines = differences(scan(top), expected)
    assert not lines, "\n  ".join([f"{top} differs from the model:", *lines[:20]])
