"""Checks that a store's location is allowed."""

from __future__ import annotations

import os
from pathlib import Path
from urllib.parse import unquote, urlsplit

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.mount_table import FS_TYPE, mount_holding
from keelfs.objects.stores import is_local


def require_no_mount(store: str) -> None:
    """Refuse a directory on a KeelFS mount. A volume whose data is on its own mount would wait for itself forever, and so would
    two volumes that store each other's data. Raises ClientError."""
    if not is_local(store):
        return
    path = Path(os.path.realpath(unquote(urlsplit(store).path)))
    mount = mount_holding(path)
    if mount is not None and mount.fstype == FS_TYPE:
        raise ClientError(
            f"{store} is on the KeelFS mount {mount.path}. A volume cannot store its data on KeelFS; choose a directory on "
            "another file system, or a bucket",
            exit_code=ExitCode.USAGE,
        )
