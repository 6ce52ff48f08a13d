"""The exceptions that all packages share.

An FsError becomes the errno of a system call. An unhandled ClientError makes a command exit.
"""

from __future__ import annotations

import errno as _errno
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from keelfs.base.exit_codes import ExitCode

#: Storage classes whose objects must be restored before they can be read. Only Azure uses the spelling "Archive".
ARCHIVE_CLASSES: Final = frozenset({"GLACIER", "DEEP_ARCHIVE", "Archive"})
#: The errno of a read whose data is in an archive class: "No medium found". Nothing else may use it.
ARCHIVED_ERRNO: Final = _errno.ENOMEDIUM
ARCHIVED_ADVICE: Final = "its data is archived; bring it back with `keelfs file recall`"


class FsError(Exception):
    """A file-system operation failed. `errno` is what the program's system call returns."""

    def __init__(self, errno: int, detail: str = "") -> None:
        super().__init__(errno, detail)
        self.errno = errno
        self.detail = detail

    def __str__(self) -> str:
        name = _errno.errorcode.get(self.errno, str(self.errno))
        return f"{name}: {self.detail}" if self.detail else name


class FormatError(ValueError):
    """Received bytes do not have the expected format."""


class Refusal(FsError):
    """The metadata service refused the request and changed nothing. After any other FsError, a change may have taken effect."""


class ClientError(Exception):
    """Base class of the errors of clients and commands. The message says what failed, why, and what to do.

    `exit_code` is the command's exit code (docs/reference/commands.md). `errno` is set if a server refused the request, and is
    0 otherwise.
    """

    def __init__(self, message: str, *, exit_code: int = ExitCode.FAILURE, errno: int = 0) -> None:
        super().__init__(message)
        self.exit_code = exit_code
        self.errno = errno


class ignoring:
    """A context manager that suppresses errors of the class `of` whose errno is in `numbers`."""

    def __init__(self, *numbers: int, of: type[FsError | ClientError | OSError] = FsError) -> None:
        self._numbers = numbers
        self._class = of

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        return isinstance(error, self._class) and error.errno in self._numbers


@contextmanager
def failing_as(prefix: str, error_class: Callable[[str], ClientError] = ClientError) -> Iterator[None]:
    """Convert an OSError to a ClientError with the message "PREFIX: REASON", such as "cannot read FILE: Permission denied"."""
    try:
        yield
    except OSError as error:
        raise error_class(f"{prefix}: {error.strerror}") from error


def abridged(message: str, limit: int) -> str:
    """Shorten a message to `limit` characters by cutting out its middle, which keeps the remedy at its end."""
    head = limit // 3
    return message if len(message) <= limit else f"{message[:head]} … {message[head + 3 - limit :]}"
