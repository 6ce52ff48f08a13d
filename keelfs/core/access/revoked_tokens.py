"""The list of revoked tokens. Each token stays on it until it has expired.

A token's ID is ISSUER/DIGEST, with 32 hex digits. The first two of them divide an issuer's tokens into buckets. A revocation
reads only its own bucket, both to count the tokens and to remove the expired ones.
"""

from __future__ import annotations

import contextlib
import errno
import re
from collections.abc import Iterator
from itertools import islice
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.context import Context
from keelfs.core.entry import Result, RevokeToken
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.txn import ReadTxn, WriteTxn

ID: Final = re.compile(r"[a-z0-9-]{1,32}/[0-9a-f]{32}")
ID_BYTES_MAX: Final = 65
_DIGITS_IN_BUCKET: Final = 30  # the digits after the two that select the bucket
#: The maximum number of tokens in a bucket. An issuer can revoke about 50,000 tokens before any bucket is full.
BUCKET_MAX: Final = 256
#: How long a revocation is kept after the token's expiry, because another node's clock may be behind.
RETENTION_S: Final = 24 * 3600


def contains(txn: ReadTxn, token_id: str) -> bool:
    return txn.get(keys.revoked_token(token_id)) is not None


def has_capacity(txn: ReadTxn, token_id: str, now_s: int) -> bool:
    """Whether this token's revocation stays within its issuer's limit."""
    return contains(txn, token_id) or sum(not is_expired for _, is_expired in _bucket(txn, token_id, now_s)) < BUCKET_MAX


def revoke(txn: WriteTxn, _ctx: Context, op: RevokeToken) -> Result:
    """Record a revocation. The result has `existed` set if the token was already revoked. Raises EINVAL for an invalid ID."""
    if not ID.fullmatch(op.token):
        raise FsError(errno.EINVAL, "this is not the ID of a token")
    existed = contains(txn, op.token)
    for key in [key for key, is_expired in _bucket(txn, op.token, op.now_s) if is_expired]:
        txn.delete(key)
    txn.put(keys.revoked_token(op.token), codec.encode_counter(op.expires_s))
    return Result(existed=existed)


def expiry_of(value: bytes) -> int:
    """Return a revoked token's expiry in seconds. A damaged record never expires, so its token stays revoked."""
    with contextlib.suppress(CorruptState):
        return codec.decode_counter(value)
    return 2**63


def _bucket(txn: ReadTxn, token_id: str, now_s: int) -> Iterator[tuple[bytes, bool]]:
    """Yield each key in a token's bucket, and whether it has expired and may be removed."""
    for key, value in islice(txn.scan(keys.revoked_token(token_id[:-_DIGITS_IN_BUCKET])), 4 * BUCKET_MAX):
        yield key, expiry_of(value) + RETENTION_S < now_s
