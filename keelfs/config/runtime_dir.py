"""The directory where a running mount keeps its record, log and socket for other commands of the same user.

    /run/keelfs                     root
    $XDG_RUNTIME_DIR/keelfs         other users
    /tmp/keelfs-UID                 when that directory is missing or belongs to another user (cron, su, containers)

Another user could have created that name in /tmp first, as a directory or a symbolic link. So it is used only when it is a
directory that belongs to this user and is closed to all others.
"""

from __future__ import annotations

import contextlib
import os
import stat
from pathlib import Path

from keelfs.base.errors import ClientError
from keelfs.base.user_namespace import own_user


def runtime_dir(shared: Path = Path("/tmp")) -> Path:
    """Return the runtime directory, creating it if needed, with a fallback in the temporary directory `shared`.

    Raises ClientError if other users could have access to it.
    """
    user = own_user()[0]
    if user == 0:
        parent, mode = Path("/run"), 0o755
    else:
        parent, mode = Path(os.environ.get("XDG_RUNTIME_DIR") or os.devnull), 0o700
    with contextlib.suppress(OSError):  # after su(1) the variable still names the other user's directory
        if parent.is_dir() and parent.stat().st_uid == os.geteuid():
            (parent / "keelfs").mkdir(mode=mode, exist_ok=True)
            return parent / "keelfs"
    return private_dir(shared / f"keelfs-{user}")


def runtime_dirs_of(user: int) -> list[Path]:
    """Return a user's existing runtime directories. Which one a mount uses depends on its environment."""
    candidates = [Path("/run/keelfs" if user == 0 else f"/run/user/{user}/keelfs"), Path(f"/tmp/keelfs-{user}")]
    directories = []
    for path in [runtime_dir(), *candidates] if user == os.geteuid() else candidates:
        with contextlib.suppress(OSError):
            if path.lstat().st_uid == user:
                directories.append(path)
    return directories


def private_dir(path: Path) -> Path:
    """Create or check a private directory whose name others can guess. Raises ClientError if it is not private."""
    try:
        path.mkdir(mode=0o700)
    except FileExistsError:
        pass
    except OSError as error:
        raise ClientError(f"cannot create {path}: {error.strerror}") from error
    status = path.lstat()
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid() or status.st_mode & 0o077:
        raise ClientError(
            f"{path} is not a directory that only you can access; remove it, or set XDG_RUNTIME_DIR to one that is"
        )
    return path
