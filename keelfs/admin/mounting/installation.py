"""Prepares a machine for mounts at boot: checks that only root can change the installed program, and configures updatedb."""

from __future__ import annotations

import errno
import os
import re
import stat
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from keelfs.base.local_files import drafting
from keelfs.base.mount_table import FS_TYPE

_LINKS_MAX: Final = 40  # in one path, as in the kernel
_UV_LOCK: Final = ".lock"  # uv lets everybody write this file, and nothing reads it
_PRUNED_TYPES: Final = re.compile(rb'^[ \t]*PRUNEFS[ \t]*=[ \t]*"([^"]*)', re.MULTILINE)


def hide_from_updatedb(config: Path) -> bool:
    """Add KeelFS to PRUNEFS in updatedb.conf(5). Returns whether that has changed the file. Raises OSError."""
    if not config.exists():
        return False
    text, name = config.read_bytes(), FS_TYPE.encode()
    found = _PRUNED_TYPES.search(text)
    if found is None:
        text += b'\nPRUNEFS="%s"\n' % name
    elif name in found[1].lower().split():
        return False
    else:
        text = b"%s %s%s" % (text[: found.end()], name, text[found.end() :])
    with drafting(config.resolve()) as file:
        os.fchmod(file.fileno(), config.stat().st_mode)
        file.write(text)
    return True


def installed_paths() -> list[Path]:
    """What Python runs or reads when it starts this installation: the environment, the interpreter, and all modules."""
    modules = sys.path if sys.flags.safe_path else sys.path[1:]  # the first one depends on how this process was started
    environment = [Path(sys.prefix, "pyvenv.cfg"), Path(sys.executable)]
    return [*environment, *(Path(one).absolute() for one in modules)]


def open_to_others(paths: Iterable[Path]) -> Path | None:
    """A file or directory by which another user than root could change what these absolute paths lead to, or anything below
    them. None if there is none. A path need not exist. Raises OSError."""
    pending, seen = [(path, 0) for path in paths], set[Path]()
    while pending:
        path, links = pending.pop()
        if path in seen:
            continue
        seen.add(path)
        at = Path(path.anchor)
        for depth, name in enumerate(path.parts[1:], 2):
            above, at = at, at.parent if name == ".." else at / name
            exists = _exists(at)
            # In a sticky directory, such as /tmp, others can only add names.
            if _is_open(found := above.lstat()) and not (exists and found.st_uid == 0 and found.st_mode & stat.S_ISVTX):
                return above
            if not exists:
                break
            if at.is_symlink():
                if at.lstat().st_uid != 0:
                    return at
                if links == _LINKS_MAX:
                    raise OSError(errno.ELOOP, f"{at} leads through too many symbolic links; remove it")
                pending.append((above.joinpath(at.readlink(), *path.parts[depth:]), links + 1))
                break
        else:
            if (weak := _open_below(at, pending)) is not None:
                return weak
    return None


def _exists(path: Path) -> bool:
    """Like os.path.lexists, but raises OSError if it cannot tell, as for a very long path."""
    try:
        path.lstat()
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True


def _open_below(top: Path, links: list[tuple[Path, int]]) -> Path | None:
    """The same for a path without symbolic links. Adds those that it meets to `links`."""
    pending = [top]
    while pending:
        found = (path := pending.pop()).lstat()
        if stat.S_ISLNK(found.st_mode):
            links.append((path, 0))
        elif stat.S_ISDIR(found.st_mode) or (stat.S_ISREG(found.st_mode) and (path == top or path.name != _UV_LOCK)):
            if _is_open(found):
                return path
            pending += path.iterdir() if stat.S_ISDIR(found.st_mode) else ()
    return None


def _is_open(found: os.stat_result) -> bool:
    """An ACL that lets somebody write shows in the group's bits."""
    return found.st_uid != 0 or bool(found.st_mode & (stat.S_IWGRP | stat.S_IWOTH))
