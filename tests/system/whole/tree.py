"""What programs see of a directory tree: reads it, builds a copy of it, and compares two."""

from __future__ import annotations

import os
import stat
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Final

JUNCTION: Final = "attached"
#: How the names of mount points begin.
MOUNTED: Final = "mounted-"
#: Verbs set only times before this one. Later ones come from a clock, and so differ between the model and a volume.
SET_TIMES_END_NS: Final = 10**18


@dataclass(frozen=True, slots=True)
class Entry:
    """A file of any type. `first_name`: of its hard links in the tree. `data`: its bytes, or a symbolic link's target."""

    mode: int
    owner: tuple[int, int]
    mtime_ns: int | None
    xattrs: dict[str, bytes]
    size: int = 0
    links: int = 1
    first_name: str = ""
    data: bytes = field(default=b"", repr=False)


#: By path from the top, which is ".". A directory comes before its entries.
Tree = dict[str, Entry]


def scan(top: Path) -> Tree:
    """Read a tree or a single file. It leaves out junctions and mount points."""
    tree: Tree = {}
    first_names: dict[int, str] = {}

    def visit(name: str) -> None:
        path = top / name
        found = path.lstat()
        xattrs = {key: os.getxattr(path, key, follow_symlinks=False) for key in os.listxattr(path, follow_symlinks=False)}
        mtime_ns = found.st_mtime_ns if found.st_mtime_ns < SET_TIMES_END_NS else None
        attributes = found.st_mode, (found.st_uid, found.st_gid), mtime_ns, xattrs
        if stat.S_ISDIR(found.st_mode):
            tree[name] = Entry(*attributes)
            for child in sorted(os.listdir(path)):
                if child != JUNCTION and not child.startswith(MOUNTED):
                    visit(os.path.normpath(f"{name}/{child}"))
        else:
            data = os.fsencode(path.readlink()) if stat.S_ISLNK(found.st_mode) else _read(path)
            tree[name] = Entry(*attributes, found.st_size, found.st_nlink, first_names.setdefault(found.st_ino, name), data)

    visit(".")
    return tree


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        error.filename = str(path)  # only `open` names it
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


def differences(found: Tree, wanted: Tree) -> list[str]:
    """One line for each."""
    lines = [f"{name} is missing" for name in wanted if name not in found]
    lines += [f"{name} should not exist" for name in found if name not in wanted]
    for name in filter(found.__contains__, wanted):
        for key in (one.name for one in fields(Entry)):
            if (got := getattr(found[name], key)) != (right := getattr(wanted[name], key)):
                lines.append(f"{name}: {key} {difference(got, right)}")
    return lines


def difference(found: object, wanted: object) -> str:
    """How two values differ, without all the bytes of a file."""
    if isinstance(found, bytes) and isinstance(wanted, bytes):
        at = next((at for at in range(len(wanted)) if found[at : at + 1] != wanted[at : at + 1]), len(wanted))
        return f"has {found[at : at + 8]!r} at {at} of {len(found)}, not {wanted[at : at + 8]!r} of {len(wanted)}"
    return f"is {found!r:.300}, not {wanted!r:.300}"


def require_equal(top: Path, wanted: Tree) -> None:
    lines = differences(scan(top), wanted)
    assert not lines, "\n  ".join([f"{top} differs from the model:", *lines[:20]])
