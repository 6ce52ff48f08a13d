"""The kernel's table of mounts (proc_pid_mountinfo(5))."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final, NamedTuple

_MOUNTINFO: Final = "/proc/self/mountinfo"
_OCTAL: Final = re.compile(r"\\([0-7]{3})")


class MountedAt(NamedTuple):
    """One line of mountinfo."""

    device: str  # major:minor
    path: str
    fstype: str
    options: tuple[str, ...] = ()  # of the file system, then of this mount


def mount_lines(table: Path = Path(_MOUNTINFO)) -> list[str]:
    """The lines of a mountinfo file. Any user can put any bytes into a mount's name; of line breaks, only \\n is escaped."""
    return os.fsdecode(table.read_bytes()).split("\n")[:-1]


def mounted_at(path: str) -> MountedAt | None:
    """The mount on exactly this absolute path, the latest if there are several."""
    found = None
    for line in mount_lines():
        fields, _, rest = line.partition(" - ")
        columns = fields.split(" ")
        where = unescape(columns[4])
        if where == path:
            options = f"{rest.rpartition(' ')[2]},{columns[5]}".split(",")
            found = MountedAt(columns[2], where, rest.split(" ", 1)[0], tuple(options))
    return found


def unescape(text: str) -> str:
    """Decode the octal escapes that mountinfo uses for blanks and backslashes."""
    return _OCTAL.sub(lambda match: chr(int(match[1], 8)), text)
