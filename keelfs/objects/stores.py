"""Opens object stores by URL."""

from __future__ import annotations

import os
from contextlib import closing
from typing import TYPE_CHECKING
from urllib.parse import quote, urlsplit

from keelfs.objects.cloud.bucket import CLOUDS, BucketUrl
from keelfs.objects.object_store import StoreUrlError
from keelfs.objects.store_urls import directory_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from keelfs.objects.block import BlockId
    from keelfs.objects.lost_stores import LostStores
    from keelfs.objects.object_store import Keys, ObjectStore


def open_store(url: str, *, create: bool = True, keys: Keys = ()) -> ObjectStore:
    """Open the store at `url`. A missing directory is created, unless `create` is false. Raises ObjectStoreError."""
    parts = urlsplit(url)
    if parts.scheme in CLOUDS:
        from keelfs.objects.cloud.store import CloudStore  # imported lazily: its libraries take a tenth of a second

        return CloudStore(BucketUrl.of(url), keys=keys)
    if parts.scheme != "file":
        schemes = ", ".join(f"{kind}://" for kind in ("file", *CLOUDS))
        hint = f"this one starts with {parts.scheme or 'nothing'}"
        if url and not parts.scheme:
            hint = f"for the directory {url}, write file://{quote(os.path.abspath(os.path.expanduser(url)))}"
        raise StoreUrlError(f"a store's URL starts with one of {schemes}; {hint}")
    if parts.netloc or parts.query or not parts.path.startswith("/"):
        raise StoreUrlError("a directory as a store is file:///ABSOLUTE/PATH")
    from keelfs.objects.local_dir import LocalDir

    return LocalDir(directory_of(url), create=create)


def make_store(url: str) -> bool:
    """Create the directory or bucket at `url`. Returns whether it was missing. Raises ObjectStoreError."""
    if is_local(url):
        path = directory_of(url)
        is_missing = not os.path.lexists(path)
        open_store(url).close()
        return is_missing
    from keelfs.objects.cloud.store import CloudStore

    with closing(open_store(url)) as store:
        return isinstance(store, CloudStore) and store.make()


def open_volume(
    store: str, block_of: Callable[[str], BlockId], *, mirror: str = "", previous: str = "", lost: LostStores | None = None
) -> ObjectStore:
    """Open the store of a volume. Raises ObjectStoreError.

    The objects may also be in `mirror`, a mirror's own store, or still in `previous`, the volume's former store. In these
    cases, one of the stores may be unreachable. `block_of` returns the block that an object must hold, to verify copies between
    stores.
    """
    # Never create the directory here: `keelfs format` has created it. If it is gone, a new one would make all objects appear
    # missing instead of unreachable.
    if not mirror and not previous:
        return open_store(store, create=False)
    from keelfs.objects.tiered_store import TieredStore, UnderlyingStore

    primary = UnderlyingStore(store, lambda: open_volume(store, block_of, previous=previous if mirror else "", lost=lost))
    other = UnderlyingStore(mirror or previous, lambda: open_store(mirror or previous, create=False))
    target, source = (other, primary) if mirror else (primary, other)
    return TieredStore(target, source, primary=primary, block_of=block_of, lost=lost)


def is_local(url: str) -> bool:
    """Whether the store is on a local disk, so that a disk cache would be useless."""
    return urlsplit(url).scheme == "file"
