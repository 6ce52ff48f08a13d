"""Reads the file that supplied a process's environment: fstab's `credentials=`, or a systemd unit's EnvironmentFile=.

A running process's environment cannot be changed from outside, so rotated secrets are read from this file.
"""

from __future__ import annotations

import os
import re
import stat
from functools import lru_cache
from pathlib import Path
from typing import Final

from keelfs.base.errors import ClientError
from keelfs.base.log import get_logger

CREDENTIALS_VARIABLE: Final = "KEELFS_CREDENTIALS_FILE"

_SECRET: Final = re.compile(rb"^[^#=\n]*(?<!_TLS)_(KEY|TOKEN|SECRET)\s*=", re.MULTILINE)


def read_credentials(path: Path) -> dict[str, str]:
    """Return the variables in a credentials file. Raises ClientError if it is unreadable, or not protected from other users."""
    from dotenv import dotenv_values  # lazy import: most commands have no such file

    try:
        with path.open(encoding="utf-8") as file:
            status = os.fstat(file.fileno())
            if status.st_uid not in (0, os.geteuid()) or status.st_mode & (stat.S_IWGRP | stat.S_IRWXO):
                raise ClientError(f"{path} holds secrets and is open to other users: chown root {path}; chmod 600 {path}")
            return {name: value for name, value in dotenv_values(stream=file, interpolate=False).items() if value is not None}
    except (OSError, UnicodeDecodeError) as error:
        raise ClientError(f"cannot read {path}: {getattr(error, 'strerror', None) or error}") from error


def current_credentials() -> dict[str, str]:
    """Reread this process's credentials file. Return {} if there is none, or if it is unusable or has no secrets."""
    path = Path(os.environ.get(CREDENTIALS_VARIABLE, ""))
    try:
        # Accept only regular files, because a pipe cannot be read a second time.
        if path.is_file() and _SECRET.search(path.read_bytes()):
            return read_credentials(path)
    except OSError:  # the file may be readable only by systemd, as root
        pass
    except ClientError as error:
        _warn_once(str(error))
    return {}


@lru_cache(1)
def _warn_once(reason: str) -> None:
    get_logger(__name__).warning("the file of credentials cannot be used; keeping the old ones", why=reason)
