"""Where a store may be."""

from __future__ import annotations

import errno
import json
import os
from contextlib import closing
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote, urlsplit

from keelfs.admin.stores import mirror_store, store_owner
from keelfs.admin_client import AdminClient
from keelfs.base.console import say
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.mount_table import mounted_at
from keelfs.config.settings import settings as site_settings
from keelfs.config.target import FS_TYPE
from keelfs.objects.encryption import Encryption
from keelfs.objects.object_store import store_errors
from keelfs.objects.stores import is_local, make_store, open_store
from keelfs.protos import admin_pb2


def require_no_mount(store: str) -> None:
    """Refuse a directory on a KeelFS mount. A volume whose data is on its own mount would wait for itself forever, and so would
    two volumes that store each other's data. Raises ClientError."""
    if not is_local(store):
        return
    path = Path(os.path.realpath(unquote(urlsplit(store).path)))
    below = next(found for place in (path, *path.parents) if (found := mounted_at(str(place))) or not place.name)
    if below is not None and below.fstype == FS_TYPE:
        raise ClientError(
            f"{store} is on the KeelFS mount {below.path}. A volume cannot store its data on KeelFS; choose a directory on "
            "another file system, or a bucket",
            exit_code=ExitCode.USAGE,
        )
