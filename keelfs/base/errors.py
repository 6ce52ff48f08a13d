"""The client's exceptions. FsError becomes the errno of a system call; ClientError ends a command, unless it is handled."""

from __future__ import annotations

from keelfs.protos.errors import FsError

__all__ = ["ClientError", "FsError", "Refusal"]


class Refusal(FsError):
    """The metadata service refused the request and changed nothing. After any other FsError, a change may have taken effect."""


class ClientError(Exception):
    """Base class of the errors of `fuseclient` and `keelfs`. A message for the user says what failed, why, and what to do.
    `exit_code`: of the process (docs/reference/commands.md). `errno`: of a server's refusal, or 0."""

    def __init__(self, message: str, *, exit_code: int = 1, errno: int = 0) -> None:
        super().__init__(message)
        self.exit_code = exit_code
        self.errno = errno
