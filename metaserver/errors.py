"""The server's exceptions. The state machine and the store have their own: core/errors.py, store/errors.py."""

from __future__ import annotations

from keelfs.core.entry import Result
from keelfs.core.errors import FsError


class MetaserverError(Exception):
    """Base class of the server's exceptions."""


class AdminError(MetaserverError):
    """An administrative call was refused. The message can be shown to the user as it is.

    `reason` is a machine-readable code (docs/internals/client-protocol.md). `trailers` are further machine-readable details, as
    key-value pairs.
    """

    def __init__(self, errno: int, reason: str, message: str, trailers: tuple[tuple[str, str], ...] = ()) -> None:
        super().__init__(message)
        self.errno = errno
        self.reason = reason
        self.trailers = trailers


def require_success(result: Result) -> None:
    """Raise FsError if the operation was refused."""
    if result.errno:
        raise FsError(result.errno, result.detail)
