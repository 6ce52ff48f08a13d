"""Follows references, within the sources that an administrator has allowed for the volume.

A hostile client can forge a reference, and other mounts may have stronger credentials. So (invariant A6):
 - The endpoint comes from the volume's settings, and the object must be below the prefix of a source.
 - An object that has the name of a block or backup is never read, whichever volume it belongs to.
 - The reference must have the object's ETag.
"""

from __future__ import annotations

import re
import threading
from typing import TYPE_CHECKING, Final

from keelfs.objects.cloud.bucket import BucketUrl
from keelfs.objects.object_store import ObjectArchived, ObjectDenied, ObjectMissing, ObjectStoreError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from keelfs.base.buffers import Buffer
    from keelfs.objects.foreign.bucket import Foreign, ForeignBucket
    from keelfs.objects.foreign.reference import Reference

_OF_KEELFS: Final = re.compile(r"(^|/)(_backups/|shared/owner$|chunks/\d+/\d+/\d+_\d+_\d+$)")
#: Servers and proxies may resolve these, and so reach another object than the key says.
_AMBIGUOUS: Final = re.compile(r"(^|[/\\])\s*\.{0,2}\s*([/\\]|$)")


def is_of_keelfs(key: str) -> bool:
    """Whether a key in a bucket looks like that of a block, a backup or an ownership record."""
    return _OF_KEELFS.search(key) is not None


def is_followed(key: str) -> bool:
    """Whether a reference may have this key."""
    return not is_of_keelfs(key) and _AMBIGUOUS.search(key) is None


class Sources:
    """The buckets that a volume reads in place. Thread-safe. `urls`: the setting `sources`; replace it when that changes."""

    def __init__(self, urls: Sequence[str]) -> None:
        self.urls = urls
        self._opened: dict[BucketUrl, ForeignBucket] = {}
        self._lock = threading.Lock()

    def covering(self, bucket: str, key: str, scheme: str = "") -> BucketUrl | None:
        """The source with the longest prefix that has this object; without `scheme`, in any cloud. Raises StoreUrlError."""
        found = [one for one in map(BucketUrl.of, self.urls) if one.bucket == bucket and key.startswith(one.prefix)]
        return max((one for one in found if scheme in ("", one.scheme)), key=lambda one: len(one.prefix), default=None)

    def read(self, reference: Reference, start: int, length: int) -> tuple[Buffer, Foreign]:
        """Read `length` bytes from `start` of what a reference refers to, and describe their object. Raises ObjectStoreError,
        but never ObjectMissing: that would mean that the slice is gone."""
        bucket, key, etag, version, offset, scheme = reference
        place = self.covering(bucket, key, scheme)
        if place is None:
            raise ObjectDenied(f"{reference} is not in a source of the volume; see `keelfs volume set --add-source`")
        if not etag or not is_followed(key):
            raise ObjectDenied(f"{reference} cannot be read in place: its name is ambiguous, or that of a volume's object")
        try:
            return self._bucket(place).read(key, etag, version, offset + start, length)
        except ObjectMissing as error:
            raise ObjectStoreError(f"{reference} has been deleted", transient=False) from error
        except ObjectArchived as error:  # a recall changes only the volume's own objects
            raise ObjectStoreError(f"{reference} is archived; restore it in its bucket", transient=False) from error

    def close(self) -> None:
        for one in self._opened.values():
            one.close()

    def _bucket(self, place: BucketUrl) -> ForeignBucket:
        from keelfs.objects.foreign.bucket import ForeignBucket

        with self._lock:
            if place not in self._opened:
                self._opened[place] = ForeignBucket(place)
            return self._opened[place]
