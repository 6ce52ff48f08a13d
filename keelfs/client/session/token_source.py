"""The token that a client shows instead of a certificate. The client does not verify it, and no message quotes it."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

from keelfs.base.credentials_file import current_credentials
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.log import get_logger
from keelfs.base.text_files import read_text, text_of
from keelfs.protos.framing import TOKEN_BYTES_MAX

TOKEN_VARIABLE: Final = "KEELFS_TOKEN"

_FORM: Final = re.compile(r"[\w-]+\.[\w-]+\.[\w-]+", re.ASCII)
_SIGNATURE_CHARS: Final = 86  # of ES256, in base64
_JWT_START: Final = re.compile(r"eyJ[\w-]{64}")

_log = get_logger(__name__)


class TokenSource:
    """A token, and the file from which renewed tokens are read.

    `is_variable` means that the token comes from the environment variable KEELFS_TOKEN. Renewed tokens are then read from that
    variable, through `current_credentials`.
    """

    def __init__(self, token: str, path: Path | None = None, *, is_variable: bool = False) -> None:
        self._is_variable = is_variable
        self._token = token
        self.path = path
        self._last_error = ""

    @classmethod
    def of_file(cls, path: Path) -> TokenSource:
        """Return a source that reads its token from a file. A pipe is read only once. Raises ClientError."""
        if _JWT_START.match(path.name):
            raise ClientError("give the name of a file with the token, not the token itself", exit_code=ExitCode.USAGE)
        return cls(read_token(path), path.absolute() if os.path.isfile(path) else None)

    def current(self) -> str:
        """Return the token for the next attach. While the file has no valid token, the previous token stays in use."""
        try:
            token = self._read()
            if len(token.rpartition(".")[2]) < min(len(self._token.rpartition(".")[2]), _SIGNATURE_CHARS):
                raise ClientError("the token is cut off; write the file again")
            self._token, self._last_error = token, ""
        except ClientError as error:
            if str(error) != self._last_error:
                _log.warning("the token file cannot be used; keeping the old token", why=str(error))
            self._last_error = str(error)
        return self._token

    def _read(self) -> str:
        if self._is_variable and (text := current_credentials().get(TOKEN_VARIABLE)):
            return token_in(text.encode(), TOKEN_VARIABLE)
        return self._token if self.path is None else read_token(self.path)


def read_token(source: Path | int) -> str:
    """Read a token from a path or a file descriptor. Raises ClientError."""
    origin = f"descriptor {source}" if isinstance(source, int) else str(source)
    try:
        return token_in(read_text(source).encode(), origin)
    except OSError as error:
        raise ClientError(f"cannot read the token from {origin}: {error.strerror}", exit_code=ExitCode.USAGE) from None


def token_in(data: bytes, origin: str) -> str:
    """Return the token in `data`, or raise a ClientError that names `origin`.

    The syntax is checked so that the contents of a wrong file, such as a private key, are never sent.
    """
    token = text_of(data, errors="replace").strip()
    if len(token) > TOKEN_BYTES_MAX or not _FORM.fullmatch(token):
        raise ClientError(f"{origin} holds no token; create one with `keelfs token create`", exit_code=ExitCode.USAGE)
    return token
