"""Creates a volume. First checks that the store works and holds no objects under that name.

Object keys consist of the volume's name and of numbers that restart in every cluster. A new volume on top of an old volume's
objects would find its keys taken by foreign data that passes every check.
"""

from __future__ import annotations

import errno
import json
import os
from collections.abc import Callable
from contextlib import closing
from typing import Any, Final

from keelfs.admin.stores import backup_setup, mirror_store, store_owner
from keelfs.admin.stores.location import require_usable
from keelfs.base.console import say
from keelfs.base.errors import ClientError, ignoring
from keelfs.config.settings import settings as site_settings
from keelfs.objects import policies
from keelfs.objects.cloud.bucket import BucketUrl
from keelfs.objects.encryption import Encryption
from keelfs.objects.object_store import (
    NoCredentials,
    ObjectDenied,
    ObjectStore,
    ObjectStoreError,
    ObjectStoreFull,
    store_errors,
)
from keelfs.objects.sharing import is_occupied
from keelfs.objects.stores import is_local, make_store, open_store
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.protos import admin_pb2
from keelfs.rpc.admin_client import AdminClient

#: Default number of days for which a new volume keeps removed files.
TRASH_DAYS: Final = 1


def check_store(store: str, name: str) -> bool:
    """Create the store if it is missing, test it, and check its policies.

    Returns False if it already has objects of a volume called `name`. Raises ClientError.
    """
    require_usable(store)
    with store_errors():
        if make_store(store):
            say(f"created {store}")
        with closing(open_store(store)) as object_store:
            _probe(object_store, store)
            mirror_store.require_not_mirror_store(object_store)
            if is_occupied(object_store, name):
                return False
    policies.require(store, [name], say)
    return True


def _probe(store: ObjectStore, url: str) -> None:
    """Probe a store. If a bucket refuses, add to its error which credentials and options to check."""
    try:
        store.probe()
    except ObjectStoreError as error:
        if is_local(url) or error.transient or isinstance(error, NoCredentials | ObjectStoreFull):
            raise
        bucket = BucketUrl.of(url)
        checks: list[str] = []
        if isinstance(error, ObjectDenied):
            checks.append(f"the credentials ({bucket.cloud.credentials}) are right, and may write, read and delete")
        if options := [name for name, header in bucket.cloud.upload_options.items() if header in dict(bucket.upload_headers)]:
            checks.append(f"the store accepts the URL's {' and '.join(options)}")
        if not checks:
            raise
        message = f"{str(error).rstrip('.')}. Check that {', and that '.join(checks)}"
        raise ObjectStoreError(message, transient=False, exit_code=error.exit_code) from error


def find_volume(client: AdminClient, name: str) -> admin_pb2.Volume | None:
    """The volume of this name, if there is one. Raises ClientError."""
    with ignoring(errno.ENOENT, of=ClientError):
        return client.volume(name)
    return None


def require_absent(existing: admin_pb2.Volume | None) -> None:
    """Raise ClientError if `find_volume` has found a volume."""
    if existing is not None:
        raise ClientError(f"volume {existing.name!r} exists already; mount it, or choose another name", errno=errno.EEXIST)


def set_up_volume(
    client: AdminClient,
    name: str,
    existing: admin_pb2.Volume | None,
    settings: dict[str, Any],
    notify: Callable[[str], None],
    group: int = 0,
) -> admin_pb2.Volume:
    """Create the volume unless it exists, and set up the cluster's backups if it has none.

    `existing` is the result of `find_volume`. Calling again finishes an interrupted attempt. Nothing changes if the existing
    volume has a different store than `settings`. Raises ClientError.
    """
    volume = _create(client, name, settings, None, group) if existing is None else existing
    if existing is None or VolumeSettings.parse(existing.settings_json).store_url == settings["store"]:
        backup_setup.set_up_unless_set(client, settings["store"], notify)
    return volume


def create_volume(
    client: AdminClient, name: str, settings: dict[str, Any], owner: tuple[int, int] | None = None, group: int = 0
) -> admin_pb2.Volume:
    """Create a volume, which is encrypted if this process was given a key.

    Its root directory belongs to `owner` (uid, gid), or else to the caller. `group` is its Raft group, or 0 for the least
    loaded group. Raises ClientError.
    """
    require_absent(find_volume(client, name))  # ask the server first, so that the store stays untouched if it is down
    return _create(client, name, settings, owner, group)


def _create(
    client: AdminClient, name: str, settings: dict[str, Any], owner: tuple[int, int] | None, group: int
) -> admin_pb2.Volume:
    if (keys := site_settings().key_source()) is not None:
        settings = settings | {"encryption": Encryption.new(keys.read()[0]).describe()}
    if not check_store(settings["store"], name):
        raise ClientError(
            f"{settings['store']} already holds objects below {name}/: data of another volume of that name, whose cluster may "
            "only be stopped. Choose another name for the new volume, or another directory or prefix in --store. If the old "
            "volume is no longer needed, start its cluster and remove it with 'keelfs volume destroy'."
        )
    settings = settings | {"durability": settings.get("durability") or site_settings().default_durability}
    uid, gid = owner or (os.getuid(), os.getgid())
    volume = client.create_volume(name, json.dumps(settings), uid=uid, gid=gid, mode=0o755, group=group)
    store_owner.take_ownership_at(client, volume, store_owner.Effort.FORCED)  # the store has no other volume's objects
    return volume
