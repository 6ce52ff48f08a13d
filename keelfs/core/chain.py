"""The chain digest: a number that identifies all changes made to the state, cheap enough to be updated with every entry.

    d(index) = blake2b-128( d(before) | index u64 BE | n u32 BE | n lengths u32 LE | n strings )

The n strings are the entry's writes in order, two per write: key and value of a put, or DELETED and the key of a delete. No key
equals DELETED (keys that begin with a zero byte are the store's), and the lengths are hashed before the strings, so two
different lists of writes never give the same input. Replicas that have applied the same entries have equal digests. Once
digests differ, they differ at every later index, whatever is written then.

The log's own entries (a new leader's no-op, a membership, a marker) are not in the chain, because they change nothing.

The digest does not cover what *is* in the store: a bit that flips on the disk does not change it. state_stream.py digests the
contents.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Sequence
from hashlib import blake2b
from typing import Final

DIGEST_BYTES: Final = 16

#: The digest of an empty store.
NO_DIGEST: Final = bytes(DIGEST_BYTES)

#: Marks a deletion in a list of writes: it takes the place of the key, and the deleted key follows.
DELETED: Final = b"\0"

_HEAD: Final = struct.Struct(">QI")

#: Copying this hasher takes half the time of creating a new one.
_EMPTY_HASHER: Final = blake2b(digest_size=DIGEST_BYTES)


def fold(digest: bytes, index: int, writes: Sequence[bytes]) -> bytes:
    """Return the chain digest after the entry at `index`, given the previous `digest` and the entry's `writes`.

    This runs for every entry, so it updates the hash only once, whatever the entry's size.
    """
    # This uses the native byte order, which is little-endian on every machine that can use the store's LMDB files.
    lengths = array("I", map(len, writes)).tobytes()
    hasher = _EMPTY_HASHER.copy()
    hasher.update(b"".join((digest, _HEAD.pack(index, len(writes)), lengths, *writes)))
    return hasher.digest()
