"""Decides whether the store has an upload that was answered with success.

A proxy can answer in the store's place, and its pages have ETags too. An ETag that is the MD5 of the bytes is proof. Any other
says nothing, because Azure and encryption with KMS give such ETags too. The store must then show an object of the right length.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from typing import Final

from keelfs.base.buffers import Buffer
from keelfs.objects.object_store import ObjectMissing, ObjectStoreError

#: Their MD5 takes 2 ms of CPU time. For larger objects, one more request is cheaper.
HASHED_BYTES_MAX: Final = 1 << 20
_MD5_CHARS: Final = 32


def require_stored(body: Sequence[Buffer], etag: str, size_in_store: Callable[[], int], doing: str) -> None:
    """Verify an upload by its ETag or size. Raises ObjectStoreError, a transient one if the store lacks the object."""
    size, etag = sum(map(len, body)), etag.strip('"').lower()
    if size <= HASHED_BYTES_MAX and len(etag) == _MD5_CHARS:
        digest = hashlib.md5(usedforsecurity=False)
        for part in body:
            digest.update(part)
        if digest.hexdigest() == etag:
            return
    try:
        if size_in_store() == size:
            return
    except ObjectMissing:
        pass
    why = "the upload was confirmed, but the store does not have it; check the endpoint, and any proxy before it"
    raise ObjectStoreError(f"cannot {doing}: {why}", transient=True)
