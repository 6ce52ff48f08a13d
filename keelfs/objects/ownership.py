"""Records which volume owns the objects below a prefix. The record is an object in the store, beside the notes of sharing.py:

    <prefix>/shared/owner       JSON: the cluster, the volume's uuid, since when, its nodes' addresses, its next slice number

Store URLs are never compared. Because of links, bind mounts, and the many spellings of an S3 endpoint, different URLs may refer
to the same location, and one URL to different locations. Instead, the record is stored with the objects, and `same_place`
compares two stores by writing to one and reading from the other.

Rules
 - Only the cluster that the record names deletes objects, and only for that volume (`deletable_above`). It reads the record
   before each batch, so an owner that was replaced stops even if it has not been notified.
 - A writable mount requires ownership, too. The leader and the mounts keep reading the record (metaserver/data/store_watch.py).
 - The record cannot tell a cluster from a clone of its disks. The marks beside it can (marks.py).
 - keelfs/admin/stores/store_owner.py decides who becomes the owner.

Without a record, the objects belong to the volume with that prefix. A mirror's own store has the object `keelfs-mirror`
instead, until the mirror is promoted (keelfs/admin/stores/mirror_store.py).
"""

from __future__ import annotations

import json
import re
import secrets
from dataclasses import asdict, dataclass
from typing import Final, NamedTuple

from keelfs.objects import sharing
from keelfs.objects.layout import ORIGIN_SHIFT
from keelfs.objects.object_store import ObjectMissing, ObjectStore, ObjectStoreError
from keelfs.protos.meta_pb2 import StoreOwner

_RECORD_BYTES_MAX: Final = 16 << 10


class OwnerId(NamedTuple):
    """A possible owner: a cluster's id and a volume's uuid. An empty cluster id matches any cluster."""

    cluster: str
    volume: str


@dataclass(frozen=True, slots=True)
class Owner:
    """The ownership record.

    - `name` is the volume's name, for messages.
    - `admins` holds the cluster's admin addresses, separated by commas.
    - `host` is the machine that wrote the record, because a loopback address is valid only there.
    - `next_slice` is the cluster's slice counter when the record was written.
    - `archive` is the ID of the cluster's backups, which still need the objects after the cluster is lost.
    """

    cluster: str
    volume: str
    name: str = ""
    admins: str = ""
    host: str = ""
    since_s: int = 0
    next_slice: int = 0
    archive: str = ""

    def has_id(self, owner_id: OwnerId) -> bool:
        return self.volume == owner_id.volume and (not owner_id.cluster or self.cluster == owner_id.cluster)


class NotOwner(ObjectStoreError):
    """The objects belong to another volume, or to a volume with the same uuid in another cluster."""

    def __init__(self, prefix: str, owner: Owner) -> None:
        location = f" at {owner.admins}" if owner.admins else ""
        super().__init__(
            f"according to the store, the objects below {prefix}/ belong to volume {owner.name or owner.volume!r} of cluster "
            f"{owner.cluster}{location}",
            transient=False,
        )
        self.owner = owner


def record_key(prefix: str) -> str:
    return f"{prefix}/{sharing.FOLDER}/{sharing.OWNER}"


def read(store: ObjectStore, prefix: str) -> Owner | None:
    """The owner of the objects below the prefix, or None if there is no record. Raises ObjectStoreError."""
    try:
        raw = store.get(record_key(prefix), 0, _RECORD_BYTES_MAX)
    except ObjectMissing:
        return None
    try:
        record = json.loads(bytes(raw))
        cluster, volume, name, admins, host = (str(record[field]) for field in ("cluster", "volume", "name", "admins", "host"))
        next_slice = min(max(int(record.get("next_slice", 0)), 0), 1 << ORIGIN_SHIFT)
        archive = record["archive"] if re.fullmatch("[0-9a-f]{16}", str(record.get("archive"))) else ""
        return Owner(cluster, volume, name, admins, host, int(record["since_s"]), next_slice, archive)
    except (ValueError, KeyError, TypeError, OverflowError, RecursionError) as error:
        message = f"{record_key(prefix)} in {store.url} cannot be read, so the owner of the objects is unknown: {error}"
        raise ObjectStoreError(message, transient=False) from error


def write(store: ObjectStore, prefix: str, owner: Owner) -> None:
    """Write the ownership record. Raises ObjectStoreError."""
    store.put(record_key(prefix), [json.dumps(asdict(owner), sort_keys=True).encode()])


def require(store: ObjectStore, prefix: str, owner_id: OwnerId) -> None:
    """Raise NotOwner if the objects belong to another volume, and ObjectStoreError if the record cannot be read."""
    owner = _read_confirmed(store, prefix, owner_id)
    if owner is not None and not owner.has_id(owner_id):
        raise NotOwner(prefix, owner)


def owners(store: ObjectStore, prefixes: list[str], owner_id: OwnerId) -> list[StoreOwner | None]:
    """Return an entry for each prefix that has a record: None if `owner_id` owns it, and otherwise the other owner.

    Raises ObjectStoreError.
    """
    records = filter(None, (_read_confirmed(store, prefix, owner_id) for prefix in prefixes))
    return [None if owner.has_id(owner_id) else _as_message(owner) for owner in records]


def _read_confirmed(store: ObjectStore, prefix: str, owner_id: OwnerId) -> Owner | None:
    """Read the ownership record, and read it again to confirm it if it names another owner.

    The record has no checksum, and a single corrupted response must not stop all writes.
    """
    owner = read(store, prefix)
    if owner is not None and not owner.has_id(owner_id) and read(store, prefix) != owner:
        raise ObjectStoreError(f"two reads of {record_key(prefix)} in {store.url} differ; try again", transient=True)
    return owner


def _as_message(owner: Owner) -> StoreOwner:
    cluster, name = (text.encode("ascii", "replace").decode() for text in (owner.cluster or "?", owner.name))
    return StoreOwner(cluster=cluster, name=name, next_slice=owner.next_slice)


def deletable_above(store: ObjectStore, prefix: str, owner_id: OwnerId) -> int:
    """Return the highest slice number that other volumes share (sharing.py). The owner may delete only slices above it.

    Raises NotOwner or ObjectStoreError.
    """
    keys = [info.key for info in store.list(f"{prefix}/{sharing.FOLDER}/")]
    if record_key(prefix) in keys:
        require(store, prefix, owner_id)
    return sharing.last_noted(keys)


def same_place(first: ObjectStore, second: ObjectStore) -> bool:
    """Whether two stores are the same: an object written to one is found in the other. Raises ObjectStoreError."""
    key = f"probe-{secrets.token_hex(8)}"
    first.put(key, [b"KeelFS was here"])
    try:
        second.get(key)  # not HEAD, which cannot tell a proxy's 404 from the store's
    except ObjectMissing:
        return False
    finally:
        first.delete([key])
    return True
