"""Reads the text files that people write: settings, keys, tokens, certificates and lists."""

from __future__ import annotations

import errno
import os
from typing import Final

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode

_BYTES_MAX: Final = 1 << 20


class MalformedText(OSError):
    """A file has unusable contents. Like any OSError, it has a `strerror`, to which the caller adds the file's name.

    The reason never quotes the contents, which may be secret.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(errno.EILSEQ, reason)


def read_text(source: str | os.PathLike[str] | int, bytes_max: int = _BYTES_MAX, errors: str = "strict") -> str:
    """Read a file, or a descriptor, which stays open. Line ends stay as they are. Raises OSError, such as MalformedText."""
    with open(source, "rb", closefd=not isinstance(source, int)) as file:
        data = bytearray()
        while len(data) <= bytes_max and (piece := file.read(_BYTES_MAX)):
            data += piece
    if len(data) > bytes_max:
        raise MalformedText(f"it is larger than {bytes_max} bytes; is it the right file?")
    return text_of(data, errors)


def text_of(data: bytes | bytearray, errors: str = "strict") -> str:
    """Decode the contents of a file: UTF-8, with or without a byte order mark. Raises MalformedText."""
    try:
        return data.decode("utf-8-sig", errors)
    except UnicodeDecodeError:
        raise MalformedText("it is not UTF-8 text; save it as UTF-8, not as UTF-16 or in a code page") from None


def require_utf8(path: str, of_what: str) -> None:
    """Refuse a path that libraries or messages must take as text, if it is not UTF-8. Raises ClientError."""
    try:
        path.encode()
    except UnicodeEncodeError:
        raise ClientError(f"the path of {of_what} must be UTF-8; choose another one", exit_code=ExitCode.USAGE) from None
