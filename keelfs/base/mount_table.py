"""The kernel's table of mounts (proc_pid_mountinfo(5))."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

FS_TYPE: Final = "fuse.keelfs"
_MOUNTINFO: Final = "/proc/self/mountinfo"
_OCTAL: Final = re.compile(r"\\([0-7]{3})")


class MountedAt(NamedTuple):
    """One line of mountinfo."""

    device: str  # major:minor
    path: str
    fstype: str
    options: tuple[str, ...] = ()  # the superblock's options, followed by the per-mount options
    source: str = ""
    root: str = "/"  # the directory of the file system that this mount shows
    read_only: bool = False  # the per-mount flag; the superblock has its own
    number: str = ""
    parent: str = ""  # the parent mount's `number`, which is its mount ID


def mount_lines(table: Path = Path(_MOUNTINFO)) -> list[str]:
    """The lines of a mountinfo file."""
    return table_lines(table.read_bytes())


def table_lines(raw: bytes) -> list[str]:
    """Split mountinfo into lines at newlines only. Other line separators can appear unescaped in any user's mount names."""
    return os.fsdecode(raw).split("\n")[:-1]


def mounts(table: Path = Path(_MOUNTINFO), *, type_prefix: str = "") -> Iterator[MountedAt]:
    """Yield the mounts whose type starts with `type_prefix`, in mount order. Raises OSError."""
    yield from parse_mounts(mount_lines(table), type_prefix)


def parse_mounts(lines: list[str], type_prefix: str = "") -> Iterator[MountedAt]:
    """Like `mounts`, for the lines of a mountinfo file."""
    for line in lines:
        mount_fields, _, superblock_fields = line.partition(" - ")
        if superblock_fields.startswith(type_prefix):
            number, parent, device, root, path, own_options = mount_fields.split(" ")[:6]
            fstype, source, shared_options = superblock_fields.split(" ", 2)
            options = tuple(f"{shared_options},{own_options}".split(","))
            read_only = own_options.startswith("ro")
            yield MountedAt(
                device, _unescape(path), fstype, options, _unescape(source), _unescape(root), read_only, number, parent
            )


def mounted_at(path: str) -> MountedAt | None:
    """The mount on exactly this absolute path, the latest if there are several."""
    return {mount.path: mount for mount in mounts()}.get(path)


def mount_holding(path: Path) -> MountedAt | None:
    """The innermost mount at or above an absolute path that has no symbolic links."""
    by_path = {mount.path: mount for mount in mounts()}
    return next((by_path[ancestor] for ancestor in map(str, (path, *path.parents)) if ancestor in by_path), None)


def _unescape(text: str) -> str:
    """Decode the octal escapes that mountinfo uses for blanks and backslashes."""
    return _OCTAL.sub(lambda match: chr(int(match[1], 8)), text) if "\\" in text else text
