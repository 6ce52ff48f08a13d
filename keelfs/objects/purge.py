"""Removes the objects of a destroyed volume.

Nothing here checks the metadata, so the volume must no longer be in use. Objects that other volumes share are kept, and so are
objects that this volume has only borrowed (sharing.py).
"""

from __future__ import annotations

import re
from itertools import islice
from typing import TYPE_CHECKING, Final

from keelfs.base.errors import ClientError
from keelfs.objects import sharing
from keelfs.objects.object_store import ObjectStoreError
from keelfs.objects.stores import open_store

if TYPE_CHECKING:
    from keelfs.objects.layout import ObjectNames
    from keelfs.objects.object_store import Keys, ObjectStore

_BATCH: Final = 1000
#: Matches the backups and volumes of another store that is nested below a volume's prefix.
_OF_NESTED_STORE: Final = re.compile(r"(.+/)?_backups/|.+/(chunks|shared)/")


def purge_volume(store_url: str, objects: ObjectNames, uuid: str = "", credentials: Keys = ()) -> int:
    """Delete the objects below a volume's prefixes, and return their number without the marks. `uuid` is the volume's uuid.

    Raises ClientError. A repeated call continues the deletion.
    """
    store = open_store(store_url, keys=credentials)
    removed = 0
    try:
        for origin in objects.origins.values():
            if not origin.owned and uuid:
                sharing.withdraw(store, origin.prefix, uuid)
        for prefix in objects.owned():
            keys = iter(_deletable(store, prefix))
            while batch := list(islice(keys, _BATCH)):
                store.delete(batch)
                removed += sum(not sharing.is_mark(key) for key in batch)
    except ObjectStoreError as error:
        raise ClientError(
            f"the volume is destroyed, but only {removed} of its objects were removed from {store.url}: {error}. "
            f"Remove the rest below {objects.prefix}/ with the store's own tools."
        ) from error
    finally:
        store.close()
    return removed


def _deletable(store: ObjectStore, prefix: str) -> list[str]:
    """The objects to delete. The listing is completed first: deleting during it may make the store skip objects."""
    keys = [info.key for info in store.list(f"{prefix}/") if not _OF_NESTED_STORE.match(info.key, len(prefix) + 1)]
    folder = f"{prefix}/{sharing.FOLDER}/"
    notes = [key for key in keys if key.startswith(folder) and key != folder + sharing.OWNER and not sharing.is_mark(key)]
    if not notes:
        return keys
    last = sharing.last_noted(notes)
    return [key for key in keys if key not in notes and _slice(key) > last]


def _slice(key: str) -> int:
    """The slice number of an object. For other objects, a number higher than any slice."""
    number = key.rpartition("/")[2].partition("_")[0]
    return int(number) if "/chunks/" in key and number.isdigit() else 1 << 65
