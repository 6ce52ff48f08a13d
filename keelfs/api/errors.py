"""Converts the client's exceptions to those of the standard library."""

from __future__ import annotations

import errno
import os
import re
from types import TracebackType
from typing import Final

from keelfs.base.errors import ClientError, FsError
from keelfs.base.exit_codes import ExitCode

AnyPath = str | bytes | os.PathLike[str] | os.PathLike[bytes]

_ERRNO: Final[dict[int, int]] = {
    ExitCode.NO_VOLUME: errno.ENOENT,
    ExitCode.UNAVAILABLE: errno.ECONNREFUSED,
    ExitCode.DENIED: errno.EACCES,
}
#: Matches command-line options in the client's messages, so that a note can name their Python equivalents.
_FLAG: Final = re.compile(r"--(tls-ca|tls-cert|tls-key|token-file|insecure|key-file|key-command)\b")


class OsErrors:
    """A context manager that converts FsError and ClientError to an OSError about `path` and `path2`.

    An error that reports a bad argument becomes a ValueError instead.
    """

    __slots__ = ("_path", "_path2")

    def __init__(self, path: AnyPath, path2: AnyPath | None = None) -> None:
        self._path, self._path2 = path, path2

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> None:
        if isinstance(error, FsError | ClientError):
            raise translated(error, self._path, self._path2) from None


def translated(error: FsError | ClientError, path: AnyPath, path2: AnyPath | None = None) -> OSError | ValueError:
    """Convert an error to OSError or ValueError. An FsError's detail becomes a note, and a ClientError keeps its message."""
    names = os.fspath(path), None, None if path2 is None else os.fspath(path2)
    if isinstance(error, FsError):
        os_error = OSError(error.errno, os.strerror(error.errno), *names)
        if error.detail:
            os_error.add_note(error.detail)
        return os_error
    text = str(error).removesuffix(".")  # OSError appends a colon and the name
    is_wrong_value = error.exit_code == ExitCode.USAGE and not error.errno
    number = error.errno or _ERRNO.get(error.exit_code, errno.EIO)
    converted = ValueError(str(error)) if is_wrong_value else OSError(number, text, *names)
    if options := dict.fromkeys(flag.replace("-", "_") for flag in _FLAG.findall(text)):
        variables = ", ".join(f"KEELFS_{option.upper()}" for option in options)
        converted.add_note(f"In Python, use the options {', '.join(options)}, or the environment variables {variables}.")
    return converted
