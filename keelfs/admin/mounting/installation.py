"""Finds out whether a user other than root can change the installed program. mount(8) runs it as root."""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

_NAMES_MAX: Final = 256  # of a path. A link that leads through itself would make it longer for ever


def installed_paths() -> list[Path]:
    """What Python runs or reads when it starts this installation: the environment, the interpreter, and all modules."""
    modules = sys.path if sys.flags.safe_path else sys.path[1:]  # the first one depends on how this process was started
    environment = [Path(sys.prefix, "pyvenv.cfg"), Path(sys.executable)]
    return [*environment, *(Path(one).absolute() for one in modules)]


def open_to_others(paths: Iterable[Path]) -> Path | None:
    """A file or directory by which another user than root could change what these absolute paths lead to, or anything below
    them. None if there is none. A path need not exist. Raises OSError."""
    pending, seen = list(paths), set[Path]()
    while pending:
        path = pending.pop()
        if path in seen or len(path.parts) > _NAMES_MAX:
            continue
        seen.add(path)
        at = Path(path.anchor)
        for depth, name in enumerate(path.parts[1:], 2):
            above, at = at, at.parent if name == ".." else at / name
            exists = os.path.lexists(at)
            # In a sticky directory, such as /tmp, others can only add names.
            if _is_open(found := above.lstat()) and not (exists and found.st_uid == 0 and found.st_mode & stat.S_ISVTX):
                return above
            if not exists:
                break
            if at.is_symlink():
                if at.lstat().st_uid != 0:
                    return at
                pending.append(above.joinpath(at.readlink(), *path.parts[depth:]))
                break
        else:
            if (weak := _open_below(at, pending)) is not None:
                return weak
    return None


def _open_below(top: Path, links: list[Path]) -> Path | None:
    """The same for a path without symbolic links. Adds those that it meets to `links`."""
    pending = [top]
    while pending:
        found = (path := pending.pop()).lstat()
        if stat.S_ISLNK(found.st_mode):
            links.append(path)
        elif stat.S_ISDIR(found.st_mode) or stat.S_ISREG(found.st_mode):
            if _is_open(found):
                return path
            pending += path.iterdir() if stat.S_ISDIR(found.st_mode) else ()
    return None


def _is_open(found: os.stat_result) -> bool:
    """An ACL that lets somebody write shows in the group's bits."""
    return found.st_uid != 0 or bool(found.st_mode & (stat.S_IWGRP | stat.S_IWOTH))
