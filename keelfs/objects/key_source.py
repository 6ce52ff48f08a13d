"""Reads volume keys from a file, from the environment, or from a command that asks a key service.

All three use the same format: one key on each line, as 64 hex digits or in base64. Error messages never quote the input.
"""

from __future__ import annotations

import base64
import errno
import hmac
import os
import re
import resource
import stat
import subprocess
from dataclasses import dataclass, field
from typing import Final

from keelfs.base.credentials_file import current_credentials
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.local_files import open_fd
from keelfs.base.printable import quoted
from keelfs.base.text_files import read_text, text_of

KEY_VARIABLE: Final = "KEELFS_KEY"
COMMAND_S: Final = 30.0
_TEXT_MAX: Final = 64 << 10
_HEX: Final = re.compile(r"[0-9a-fA-F]{64}")
_BASE64: Final = re.compile(r"[A-Za-z0-9+/]{43}=")
# Matches a key that was given as a file name. Base64 may be shorter than 43 here, because normalizing a path collapses "//".
_ENDS_IN_KEY: Final = re.compile(rb"/([0-9a-fA-F]{64}|[A-Za-z0-9+/]{40,43}=)$")
_PR_SET_DUMPABLE: Final = 4


class KeyUnusable(ClientError):
    """The key is missing or wrong, or cannot be read."""

    def __init__(self, message: str) -> None:
        super().__init__(message, exit_code=ExitCode.DENIED, errno=errno.ENOKEY)


def key_id(key: bytes) -> str:
    """Return a key's ID: 16 hex digits that are safe to publish."""
    return hmac.digest(key, b"KeelFS key id", "sha256")[:8].hex()


def forbid_core_dumps() -> None:
    """Disable core dumps, which would contain keys and data.

    RLIMIT_CORE alone has no effect if kernel.core_pattern pipes to a program, so the process is also marked as not dumpable.
    """
    import ctypes  # imported lazily: every command imports this module, and few have a key

    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    ctypes.CDLL(None).prctl(_PR_SET_DUMPABLE, 0, 0, 0, 0)


@dataclass(frozen=True, slots=True)
class KeySource:
    """A source of volume keys: `file` if set, otherwise `command` if set, otherwise `text`."""

    file: str = ""
    command: str = ""
    text: bytes = field(default=b"", repr=False)
    directory: str = os.curdir  # the command's working directory, if it still exists
    is_variable: bool = False  # `text` came from KEELFS_KEY, so a reloaded credentials file may have newer keys

    def __str__(self) -> str:
        return self.file or ("the output of the key command" if self.command else KEY_VARIABLE)

    def read(self) -> list[bytes]:
        """Read at least one key. The first is the one to encrypt with. Blocks, and raises KeyUnusable."""
        if self.file:
            text = self._read_file()
        else:  # a command or a variable often passes on the contents of a file
            text = text_of((self._run_command() if self.command else self.text)[:_TEXT_MAX], errors="replace")
        if self.is_variable:
            text = current_credentials().get(KEY_VARIABLE) or text
        keys = []
        for number, whole_line in enumerate(text.splitlines(), 1):
            line = whole_line.partition("#")[0].strip()
            if _HEX.fullmatch(line):
                keys.append(bytes.fromhex(line))
            elif _BASE64.fullmatch(line):
                keys.append(base64.b64decode(line))
            elif line:
                hint = "" if self.file or self.command else ". For the name of a file, use --key-file"
                raise KeyUnusable(
                    f"line {number} of {self} is not a key; a key is 32 bytes, as 64 hex digits or in base64{hint}"
                )
        if not keys:
            raise KeyUnusable(f"{self} holds no key; create one with `keelfs volume key create`")
        return keys

    def _read_file(self) -> str:
        try:
            with open_fd(self.file, os.O_RDONLY) as fd:
                if os.fstat(fd).st_mode & (stat.S_IRWXO | stat.S_IWGRP):
                    raise KeyUnusable(f"the key file {self} is open to other users; run: chmod 600 {quoted(self.file)}")
                return read_text(fd, _TEXT_MAX)
        except OSError as error:
            if _ENDS_IN_KEY.search(os.fsencode(self.file)):  # keep the name out of the message, which is logged
                raise KeyUnusable(
                    f"cannot read the key file: {error.strerror}. Its name looks like a key; give the name of a file, or put "
                    f"the key into {KEY_VARIABLE}"
                ) from None
            raise KeyUnusable(f"cannot read the key file {self}: {error.strerror}") from error

    def _run_command(self) -> bytes:
        """Run the key command, and return its standard output. Its standard error is passed through."""
        try:
            process = subprocess.run(
                ["/bin/sh", "-c", self.command],
                cwd=self.directory if os.access(self.directory, os.X_OK) else None,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                timeout=COMMAND_S,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise KeyUnusable(f"the key command did not end within {COMMAND_S:g} s; check the key service") from None
        except OSError as error:
            raise KeyUnusable(f"cannot run the key command: {error.strerror}") from error
        if process.returncode:
            raise KeyUnusable(f"the key command failed with exit code {process.returncode}; run it by hand to see why")
        return process.stdout
