"""A mirror's own store. Before the mirror uses it, it is tested and checked not to belong to another cluster.

The mirror removes everything from the store that its metadata do not refer to. So the store must belong to this mirror alone,
which a note at its top records. The note also lists the prefixes that hold data, with the source's store of each: after a
volume is destroyed at the source, the metadata no longer show which prefixes to clean here.
"""

from __future__ import annotations

import json
import os
import stat
from collections.abc import Iterable, Mapping
from contextlib import closing
from typing import Final

from keelfs.admin.stores import store_owner
from keelfs.admin.stores.store_owner import Sameness
from keelfs.admin_client import AdminClient
from keelfs.base.console import say
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.client.attr import Attr
from keelfs.objects import ownership, policies
from keelfs.objects.object_store import ObjectMissing, ObjectStore, ObjectStoreError, store_errors
from keelfs.objects.stores import open_store
from keelfs.protos import admin_pb2

NOTE: Final = "keelfs-mirror"


def claim(url: str, mirror: str, volumes: Iterable[admin_pb2.Volume], *, adopt: bool) -> None:
    """Record `mirror` as the owner of the store. It is a name for users, and allows the same mirror to claim the store again.
    `volumes`: the source's. `adopt`: the store belonged to another cluster, which no longer exists. Raises ClientError."""
    volumes = list(volumes)
    with store_errors("the mirror's store does not work"), closing(open_store(url)) as store:
        store.probe()
        for volume in volumes:
            _require_other(store, url, volume)
        whose = _read(store)
        if whose is None and not adopt and any(info.key != NOTE for info in store.list("")):
            raise ClientError(
                f"{url} holds objects that are not a mirror's. Choose another bucket, prefix or directory. If the cluster "
                "that wrote the objects no longer exists, --adopt uses them"
            )
        if whose is not None and whose[0] != mirror and not adopt:
            raise ClientError(
                f"{url} is the store of another mirror ({whose[0]}). If that mirror no longer exists, --adopt uses its objects"
            )
        policies.require(url, {prefix for volume in volumes for prefix in store_owner.owned_prefixes(volume)}, say)
        if adopt:
            store_owner.vacate(store, volumes)
        _write(store, mirror, whose[1] if whose is not None else {})


def _require_other(store: ObjectStore, url: str, volume: admin_pb2.Volume) -> None:
    """Refuse a store that is the volume's own, or may be. Raises ClientError, ObjectStoreError."""
    for source in store_owner.store_urls(volume):
        found = store_owner.compare(store, source, volume)
        if found is Sameness.SAME:
            raise ClientError(f"the source's data is in {url}; omit --store to use the same store", exit_code=ExitCode.USAGE)
        if found is Sameness.UNKNOWN and store_owner.has_record(store, volume):
            raise ClientError(
                f"{url} may be the source's store under another address: it has objects of volume {volume.name}, and {source} "
                "does not answer as that volume's store. Make that address work here, or choose an empty store for the mirror"
            )


def choose(client: AdminClient, only: Iterable[str]) -> tuple[str, ...]:
    """Translate VOLUME and VOLUME/PATH, whose data a mirror is to copy, into the form of keelfs/core/cluster/chosen.py.
    Raises ClientError."""
    found = []
    for one in only:
        name, _, path = one.partition("/")
        volume = client.volume(name)
        if path.strip("/"):
            attr = Attr(client.inode_info(name, path=os.fsencode(path.strip("/"))).attr).fields
            if not stat.S_ISDIR(attr.mode):
                raise ClientError(f"{one} is not a directory: choose volumes and directories", exit_code=ExitCode.USAGE)
            found.append(f"{volume.name}/{attr.ino}")
        else:
            found.append(volume.name)
    return tuple(found)


def require_none(store: ObjectStore) -> None:
    """Check that the store is not a mirror's own: the mirror would remove all objects that its source does not refer to. After
    a promotion, volumes may use it. Raises ClientError, ObjectStoreError."""
    found = _read(store)
    if found is not None and not any(ownership.read(store, prefix) for prefix in found[1]):
        raise ClientError(f"{store.url} is the store of a mirror ({found[0]}). Choose another bucket, prefix or directory")


def prefixes(store: ObjectStore) -> dict[str, str]:
    """The prefixes that contain data, with the source's store of each. Raises ObjectStoreError."""
    found = _read(store)
    return found[1] if found is not None else {}


def note_prefixes(store: ObjectStore, held: Mapping[str, str]) -> None:
    """Save the prefixes that contain data. Raises ObjectStoreError."""
    found = _read(store)
    if found is None or found[1] != held:
        _write(store, found[0] if found is not None else "", held)


def _read(store: ObjectStore) -> tuple[str, dict[str, str]] | None:
    """The mirror that owns the store, and its prefixes; None if no mirror owns it."""
    try:
        found = json.loads(bytes(store.get(NOTE)))
        return str(found["mirror"]), {str(prefix): str(url) for prefix, url in found["prefixes"].items()}
    except ObjectMissing:
        return None
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise ObjectStoreError(f"the object {NOTE} of {store.url} cannot be read: {error}", transient=False) from error


def _write(store: ObjectStore, mirror: str, held: Mapping[str, str]) -> None:
    store.put(NOTE, (json.dumps({"mirror": mirror, "prefixes": dict(held)}).encode(),))
