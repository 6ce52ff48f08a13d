"""Files of NAME=VALUE lines: a bucket's keys, fstab's `credentials=`, or a systemd unit's EnvironmentFile=.

The last two supply a process's environment. That cannot be changed from outside, so rotated secrets are read from the file.
"""

from __future__ import annotations

import io
import os
import re
import stat
from functools import lru_cache
from pathlib import Path
from typing import Final

from keelfs.base.errors import ClientError, failing_as
from keelfs.base.local_files import open_fd
from keelfs.base.log import get_logger
from keelfs.base.printable import quoted
from keelfs.base.text_files import MalformedText, read_text

CREDENTIALS_VARIABLE: Final = "KEELFS_CREDENTIALS_FILE"

_SECRET: Final = re.compile(r"^[^#=\n]*(?<!_TLS)_(KEY|TOKEN|SECRET)\s*=", re.MULTILINE | re.IGNORECASE)
#: Lines that set nothing: a comment of systemd, the heading of an AWS profile, and a shell's `export NAME`.
_IDLE_LINE: Final = re.compile(r";.*|\[[^\]]*\]|export( +\w+)+")


def parse_variables(text: str) -> dict[str, str]:
    """Parse NAME=VALUE lines, with a shell's quotes, comments and `export`. Raises MalformedText.

    Other lines are not ignored, because keys from another source would then be used without a word.
    """
    from dotenv.parser import parse_stream  # lazy import: most commands have no such file

    variables = {}
    for name, value, (source, first_line), has_failed in parse_stream(io.StringIO(text, newline=None)):
        if name and name.isidentifier() and value is not None and "\0" not in value:
            variables[name] = value
        elif (name or has_failed) and not _IDLE_LINE.fullmatch(source.strip()):
            line = first_line + source.removesuffix(source.lstrip()).count("\n")
            raise MalformedText(f"line {line} is not NAME=VALUE; correct it, or begin it with #")
    return variables


def read_credentials(path: Path) -> dict[str, str]:
    """Return the variables in a credentials file. Raises ClientError if it is unreadable, or not protected from other users."""
    with failing_as(f"cannot read {path}"), open_fd(path, os.O_RDONLY) as fd:
        _require_protected(path, os.fstat(fd))
        return parse_variables(read_text(fd))


def reread_credentials() -> dict[str, str]:
    """Reread this process's credentials file. Raises MalformedText.

    Return {} if there is none, or if it has no secrets, may not be read, or is open to other users.
    """
    path = Path(os.environ.get(CREDENTIALS_VARIABLE, ""))
    try:
        if path.is_file():  # a pipe cannot be read a second time
            with open_fd(path, os.O_RDONLY) as fd:
                if _SECRET.search(text := read_text(fd)):
                    _require_protected(path, os.fstat(fd))
                    return parse_variables(text)
    except MalformedText:
        raise
    except OSError:  # the file may be readable only by systemd, as root
        pass
    except ClientError as error:
        _warn_once(str(error))
    return {}


def current_credentials() -> dict[str, str]:
    """Like `reread_credentials`, for a caller that has working secrets: a malformed file only causes a warning."""
    try:
        return reread_credentials()
    except MalformedText as error:
        _warn_once(f"cannot read {os.environ[CREDENTIALS_VARIABLE]}: {error.strerror}")
        return {}


def _require_protected(path: Path, status: os.stat_result) -> None:
    if status.st_uid not in (0, os.geteuid()) or status.st_mode & (stat.S_IWGRP | stat.S_IRWXO):
        remedy = f"chown root {quoted(path)}; chmod 600 {quoted(path)}"
        raise ClientError(f"{path} holds secrets and is open to other users: {remedy}")


@lru_cache(1)
def _warn_once(reason: str) -> None:
    get_logger(__name__).warning("the file of credentials cannot be used; keeping the old ones", why=reason)
