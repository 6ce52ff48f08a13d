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
    """The directory, created if it is missing. Raises ClientError if other users could have access to it. `shared`: the
    directory for temporary files of all users."""
    user = own_user()[0]
    above, mode = (Path("/run"), 0o755) if user == 0 else (Path(os.environ.get("XDG_RUNTIME_DIR") or os.devnull), 0o700)
    with contextlib.suppress(OSError):  # after su(1) the variable still names the other user's directory
        if above.is_dir() and above.stat().st_uid == os.geteuid():
            (above / "keelfs").mkdir(mode=mode, exist_ok=True)
            return above / "keelfs"
    return private_dir(shared / f"keelfs-{user}")


def runtime_dirs_of(user: int) -> list[Path]:
    """Where the directory of a user may be. It depends on the environment in which a mount was started."""
    usual = [Path("/run/keelfs" if user == 0 else f"/run/user/{user}/keelfs"), Path(f"/tmp/keelfs-{user}")]
    found = []
    for path in [runtime_dir(), *usual] if user == os.geteuid() else usual:
        with contextlib.suppress(OSError):
            if path.lstat().st_uid == user:
                found.append(path)
    return found


def private_dir(path: Path) -> Path:
    """Create or check a private directory whose name others can guess. Raises ClientError if it is not private."""
    try:
        path.mkdir(mode=0o700)
    except FileExistsError:
        pass
    except OSError as error:
        raise ClientError(f"cannot create {path}: {error.strerror}") from error
    found = path.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.geteuid() or found.st_mode & 0o077:
        raise ClientError(
            f"{path} is not a directory that only you can access; remove it, or set XDG_RUNTIME_DIR to one that is"
        )
    return path
