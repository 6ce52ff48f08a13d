"""Validates names. A name is 1 to 255 bytes without "/" and NUL.

Linux resolves "." and ".." before a file system sees them, and each system call refuses them with its own error. The constants
below list these errors, so that a client that forwards such a name gets the same answer.
"""

from __future__ import annotations

import errno
import re
from typing import Final

from keelfs.core.errors import FsError
from keelfs.core.model import NAME_MAX

DOTS: Final = frozenset((b".", b".."))

#: The errors of each call for "." and "..".
MAKE: Final = (errno.EEXIST, errno.EEXIST)
OPEN: Final = (errno.EISDIR, errno.EISDIR)
UNLINK: Final = (errno.EISDIR, errno.EISDIR)
RMDIR: Final = (errno.EINVAL, errno.ENOTEMPTY)
RENAME: Final = (errno.EBUSY, errno.EBUSY)

_SLASH: Final = ord("/")  # `in` finds a number several times as fast as a string of one byte
VOLUME_NAME: Final = re.compile(r"[a-z0-9][a-z0-9-]{0,62}", re.ASCII)
VOLUME_NAME_ADVICE: Final = "use 1 to 63 lowercase letters, digits and dashes, without a leading dash"


def require_name(name: bytes, dots: tuple[int, int]) -> None:
    """Validate the name of a directory entry.

    Raises ENOENT if it is empty, ENAMETOOLONG if it is too long, and EINVAL if it contains "/" or NUL. `dots` holds the errnos
    to raise for "." and "..".
    """
    if 0 < len(name) <= NAME_MAX and name not in DOTS and _SLASH not in name and 0 not in name:
        return
    if len(name) > NAME_MAX:
        raise FsError(errno.ENAMETOOLONG, f"{len(name)} bytes")
    refuse_dots(name, dots)
    if not name:
        raise FsError(errno.ENOENT, "the name is empty")
    raise FsError(errno.EINVAL, "a name must not contain / or NUL")


def refuse_dots(name: bytes, dots: tuple[int, int]) -> None:
    if name in DOTS:
        raise FsError(dots[len(name) - 1], "the name is . or ..")


def require_volume_name(name: str) -> None:
    if not VOLUME_NAME.fullmatch(name):
        raise FsError(errno.EINVAL, f"the volume name {name[:80]!r} is invalid; {VOLUME_NAME_ADVICE}")
