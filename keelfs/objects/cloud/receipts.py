"""Verifies that an acknowledged upload has really reached the store.

A proxy can answer instead of the store, and its responses may have ETags too. An ETag that equals the MD5 of the data proves
the upload. Any other ETag is inconclusive, because genuine ETags are not MD5s in Azure or with KMS encryption. In that case
the store must report an object of the right size.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from typing import Final

from keelfs.base.buffers import Buffer
from keelfs.objects.object_store import ObjectMissing, ObjectStoreError

#: The MD5 of this many bytes takes 2 ms of CPU time. For larger objects, one more request is cheaper.
HASHED_BYTES_MAX: Final = 1 << 20
_MD5_CHARS: Final = 32


def require_stored(body: Sequence[Buffer], etag: str, size_in_store: Callable[[], int], action: str) -> None:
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
    reason = "the upload was confirmed, but the store does not have it; check the endpoint, and any proxy before it"
    raise ObjectStoreError(f"cannot {action}: {reason}", transient=True)
