"""The server's exceptions. The state machine and the store have their own: core/errors.py, store/errors.py."""

from __future__ import annotations


class MetaserverError(Exception):
    """Base class of the server's exceptions."""


class AdminError(MetaserverError):
    """An administrative call was refused. The message is complete.
    `reason`: for programs, see docs/internals/client-protocol.md. `trailers`: data
    for programs beyond errno and reason."""

    def __init__(self, errno: int, reason: str, message: str, trailers: tuple[tuple[str, str], ...] = ()) -> None:
        super().__init__(message)
        self.errno = errno
        self.reason = reason
        self.trailers = trailers
