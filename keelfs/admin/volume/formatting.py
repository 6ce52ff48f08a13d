"""Creates a volume. First checks that the store works and holds no objects under that name.

Objects are named by the volume and by numbers that start again in every cluster. On an old volume's objects, a new volume would
find its names taken, by data that passes every check and is not its own.
"""

from __future__ import annotations

import errno
import json
import os
from collections.abc import Callable
from contextlib import closing
from typing import Any, Final

from keelfs.admin.stores import backup_setup, mirror_store, store_owner
from keelfs.admin.stores.location import require_no_mount
from keelfs.admin_client import AdminClient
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
from keelfs.objects.stores import is_local, make_store, open_store
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.protos import admin_pb2

#: Default number of days for which a new volume keeps removed files.
TRASH_DAYS: Final = 1


def check_store(store: str, name: str) -> bool:
    """Create the store if it is missing, and check its policies and that it works. Returns whether it has no objects of a
    volume with that name. Raises ClientError."""
    require_no_mount(store)
    with store_errors():
        if make_store(store):
            say(f"created {store}")
        with closing(open_store(store)) as opened:
            _probe(opened, store)
            mirror_store.require_none(opened)
            if next(iter(opened.list(f"{name}/")), None) is not None:
                return False
    policies.require(store, [name], say)
    return True


def _probe(store: ObjectStore, url: str) -> None:
    """Probe a store. If a bucket refuses, name the credentials and options to check, which its own error does not."""
    try:
        store.probe()
    except ObjectStoreError as error:
        if is_local(url) or error.transient or isinstance(error, NoCredentials | ObjectStoreFull):
            raise
        bucket, checks = BucketUrl.of(url), list[str]()
        if isinstance(error, ObjectDenied):
            checks.append(f"the credentials ({bucket.cloud.credentials}) are right, and may write, read and delete")
        if options := [name for name, header in bucket.cloud.upload_options.items() if header in dict(bucket.upload_headers)]:
            checks.append(f"the store accepts the URL's {' and '.join(options)}")
        if not checks:
            raise
        why = f"{str(error).rstrip('.')}. Check that {', and that '.join(checks)}"
        raise ObjectStoreError(why, transient=False, exit_code=error.exit_code) from error


def find_volume(client: AdminClient, name: str) -> admin_pb2.Volume | None:
    """The volume of this name, if there is one. Raises ClientError."""
    with ignoring(errno.ENOENT, of=ClientError):
        return client.volume(name)
    return None


def require_absent(found: admin_pb2.Volume | None) -> None:
    """Raise ClientError if `find_volume` has found a volume."""
    if found is not None:
        raise ClientError(f"volume {found.name!r} exists already; mount it, or choose another name", errno=errno.EEXIST)


def set_up_volume(
    client: AdminClient,
    name: str,
    found: admin_pb2.Volume | None,
    settings: dict[str, Any],
    tell: Callable[[str], None],
    group: int = 0,
) -> admin_pb2.Volume:
    """Create the volume unless `find_volume` has `found` it, and give the cluster its first backups. So a repetition finishes
    an interrupted attempt. It changes nothing if the volume has another store than `settings`. Raises ClientError."""
    volume = _create(client, name, settings, None, group) if found is None else found
    if found is None or VolumeSettings.parse(found.settings_json).store_url == settings["store"]:
        backup_setup.set_up_unless_set(client, settings["store"], tell)
    return volume


def create_volume(
    client: AdminClient, name: str, settings: dict[str, Any], owner: tuple[int, int] | None = None, group: int = 0
) -> admin_pb2.Volume:
    """Create the volume. Its root directory belongs to `owner` (user, group), or else to the caller. It is encrypted if this
    process was given a key. `group`: its Raft group; 0 = the least loaded one. Raises ClientError."""
    require_absent(find_volume(client, name))  # first, so that without a server nothing is created in the store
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
    made = client.create_volume(name, json.dumps(settings), uid=uid, gid=gid, mode=0o755, group=group)
    store_owner.take_ownership_at(client, made, store_owner.Effort.FORCED)  # the store has no other volume's objects
    return made
