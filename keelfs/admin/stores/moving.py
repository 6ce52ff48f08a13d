"""Moving a volume's data to another store while it is in use.

    1. Test the new store, and claim it for this volume.
    2. Set the new store in the volume's settings, and the old one as `far_store`. Mounts learn of it at once. They write to the
       new store, and read from the old one what the new one lacks.
    3. Copy the objects that the metadata refer to, and wait until all mounts have reconnected.
    4. Set `slices_min`. From then on the servers refuse new objects that may be only in the old store. Copy the rest.
    5. Remove the old store from the settings. Nothing is deleted there. The leader closes the volume's dormant sessions,
       so that a mount that comes back sets its files aside whole.

After a failure, the same command continues. The volume can be used all the time, as long as both stores work.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Final

from keelfs.admin.stores import mirror_store, store_owner
from keelfs.admin.stores.location import require_no_mount
from keelfs.admin.stores.mirror_copying import MirrorCopier
from keelfs.admin_client import AdminClient
from keelfs.base.console import command
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.rate import Pace
from keelfs.objects import sharing
from keelfs.objects.object_store import ObjectStore, store_errors
from keelfs.objects.stores import make_store, open_store
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.protos import admin_pb2

#: A mount commits written data within 5 s. The move waits longer than that, so that step 4 refuses no ordinary write.
SETTLE_S: Final = 10.0
_FOLLOW_S: Final = 120.0
_POLL_S: Final = 0.2


def move(client: AdminClient, name: str, url: str, say: Callable[[str], None], *, settle_s: float = SETTLE_S) -> None:
    """Move the volume's data to `url`. Raises ClientError; calling it again continues."""
    volume = client.volume(name)
    settings = VolumeSettings.parse(volume.settings_json)
    if settings.previous_store and settings.store_url != url:
        raise ClientError(
            f"the data of volume {name} is still being moved from {settings.previous_store} to {settings.store_url}. Finish "
            f"that first, with --store '{settings.store_url}'",
            exit_code=ExitCode.USAGE,
        )
    if settings.store_url == url and not settings.previous_store:
        return
    with store_errors("a store does not work", "Repeat the command to continue."):
        old = settings.previous_store or settings.store_url
        if not settings.previous_store and not _begin(client, volume, url, say):
            _tell_backups(client, old, url, say)
            return
        copy = partial(_copy, name=name, old=old)
        say(f"volume {name} now writes to {url}; copying its data from {old}")
        _in_group(client, name, copy)
        _in_group(client, name, partial(_wait_for_mounts, name=name))
        time.sleep(settle_s)
        since = VolumeSettings.parse(client.volume(name).settings_json).store_since
        client.set_volume(name, json.dumps({"slices_min": since}))
        _in_group(client, name, copy)
        client.set_volume(name, json.dumps({"far_store": ""}))
        _withdraw(volume, old)
    prefixes = f"{settings.prefix or name}/"
    say(f"all data of volume {name} is in {url}. {old} keeps its objects; those below {prefixes} are no longer used")
    _tell_backups(client, old, url, say)


def _tell_backups(client: AdminClient, old: str, url: str, say: Callable[[str], None]) -> None:
    """Whoever gives up the old store would lose the backups, and then no volume frees any data."""
    if client.status(brief=True).backup.store.rstrip("/") == old.rstrip("/"):
        setup = command("backup", "setup", "SERVER", "--store", url)
        say(f"{old} still has the cluster's backups. Before you give it up, run: {setup}")


def _begin(client: AdminClient, volume: admin_pb2.Volume, url: str, say: Callable[[str], None]) -> bool:
    """Make the volume write to the new store. Returns whether there is anything to copy."""
    require_no_mount(url)
    if make_store(url):
        say(f"created {url}")
    with closing(open_store(url)) as store:
        store.probe()
        if store_owner.has_data_in(store, volume, unknown=False):
            client.set_volume(volume.name, json.dumps({"store": url}))
            say(f"{url} is the volume's present store under another address; nothing needs to be copied")
            return False
        mirror_store.require_none(store)
        _require_free(store, volume, url)
        store_owner.claim(client, volume, store, store_owner.Effort.ASKED)
    before = VolumeSettings.parse(volume.settings_json).store_url
    client.set_volume(volume.name, json.dumps({"store": url, "far_store": before}))
    return True


def _require_free(store: ObjectStore, volume: admin_pb2.Volume, url: str) -> None:
    """Refuse a store with objects under the volume's prefixes, unless they are its own from an earlier move."""
    for prefix in store_owner.owned_prefixes(volume):
        if not store_owner.is_owner(store, volume, prefix) and next(iter(store.list(f"{prefix}/")), None) is not None:
            raise ClientError(
                f"{url} holds objects below {prefix}/ that are not this volume's. Choose another bucket, prefix or directory"
            )


def _in_group(client: AdminClient, name: str, work: Callable[[AdminClient], None]) -> None:
    """Do the work at the volume's Raft group. Repeat it if the volume has left meanwhile, because it has missed files then."""
    before, moves = -1, client.volume(name).moves
    while moves != before:
        work(client.of_volume(name))
        before, moves = moves, client.volume(name).moves


def _copy(client: AdminClient, name: str, old: str) -> None:
    """Copy the objects that the new store lacks. Raises ClientError when the old one lacks them, too."""
    worker = MirrorCopier(client, pace=Pace(0), before={name: old})
    try:
        done = worker.once()
    finally:
        worker.close()
    if done.lost:
        raise ClientError(
            f"{len(done.lost)} blocks are missing or damaged in {old}, for example {done.lost[0]}. The volume continues to use "
            "both stores. 'keelfs fsck' lists the files; restore or remove them, and repeat the command",
            exit_code=ExitCode.PARTIAL,
        )


def _wait_for_mounts(client: AdminClient, name: str) -> None:
    """Wait until every mount has reconnected. They were disconnected when the store changed, and read the settings again."""
    until_s = time.monotonic() + _FOLLOW_S
    while away := [one.client for one in client.of_volume(name).status().sessions if one.volume == name and not one.connected]:
        if time.monotonic() > until_s:
            raise ClientError(
                f"a mount has not reconnected: {away[0]}. Until it does, the volume uses both stores; repeat the command then",
                exit_code=ExitCode.PARTIAL,
            )
        time.sleep(_POLL_S)


def _withdraw(volume: admin_pb2.Volume, old: str) -> None:
    """Remove this volume's notes about shared objects of other volumes in the old store."""
    settings = VolumeSettings.parse(volume.settings_json)
    with closing(open_store(old, create=False)) as store:
        for origin in settings.origins.values():
            if not origin.owned:
                sharing.withdraw(store, origin.prefix, settings.uuid)
