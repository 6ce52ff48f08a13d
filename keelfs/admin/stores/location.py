"""Checks that a store's location is allowed."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final
from urllib.parse import parse_qsl, urlsplit

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.mount_table import FS_TYPE, mount_holding
from keelfs.objects.store_urls import directory_of, require_whole
from keelfs.objects.stores import is_local

_PROTECTIVE: Final = ("endpoint", "sse", "kms_key", "encryption_scope")


def require_usable(store: str) -> None:
    """Check the URL that a user gives for a new store. Raises ClientError."""
    require_whole(store)
    # An unset shell variable must not switch encryption off, or send the data to another provider.
    options = parse_qsl(urlsplit(store).query, keep_blank_values=True)
    if empty := [name for name, value in options if not value and name in _PROTECTIVE]:
        reason = f"the option {empty[0]} of the store's URL is empty; give it a value, or leave it out"
        raise ClientError(reason, exit_code=ExitCode.USAGE)
    _require_no_mount(store)


def _require_no_mount(store: str) -> None:
    """Refuse a directory on a KeelFS mount. A volume whose data is on its own mount would wait for itself forever, and so would
    two volumes that store each other's data. Raises ClientError."""
    if not is_local(store):
        return
    path = Path(os.path.realpath(directory_of(store)))
    mount = mount_holding(path)
    if mount is not None and mount.fstype == FS_TYPE:
        raise ClientError(
            f"{store} is on the KeelFS mount {mount.path}. A volume cannot store its data on KeelFS; choose a directory on "
            "another file system, or a bucket",
            exit_code=ExitCode.USAGE,
        )
