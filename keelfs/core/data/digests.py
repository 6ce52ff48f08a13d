"""The digests of a slice's blocks, with which readers verify what other members of a cache group send them.

The writer commits them together with the slice, and they never change. They are deleted with the slice's last owner. A slice
may have none: then no group shares it. The servers do not interpret them (docs/internals/objects.md, "Digests").
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.data import extents
from keelfs.core.errors import CorruptState
from keelfs.core.model import ZEROS
from keelfs.core.settings import block_bytes_of
from keelfs.core.txn import ReadTxn, WriteTxn

DIGEST_BYTES: Final = 32
_VERSION: Final = bytes([codec.VERSION])
#: An answer covers the wanted chunk and its neighbours, so that a reader seldom asks.
_CHUNKS: Final = 16
_ANSWER_SLICES_MAX: Final = 1024
_ANSWER_BYTES_MAX: Final = 256 << 10


def keep(txn: WriteTxn, volume: int, slice_id: int, size: int, digests: bytes) -> None:
    """Record the digests of a new slice of `size` bytes. They are ignored unless there is one for each block."""
    if digests and txn.get(keys.volume(volume)) is not None:  # a lease holder has no volume record, and needs no digests
        block_bytes = _block_bytes(txn.get(keys.volume(volume)) or b"")
        if len(digests) == -(-size // block_bytes) * DIGEST_BYTES:
            txn.put(keys.digests(slice_id), _VERSION + digests)


@lru_cache(64)  # one commit may bring a thousand slices
def _block_bytes(volume: bytes) -> int:
    return block_bytes_of(codec.decode_volume(0, volume).settings_json)


def decode(value: bytes) -> bytes:
    """Decode the block digests of a slice. Raises CorruptState."""
    if len(value) % DIGEST_BYTES != 1 or value[:1] != _VERSION:
        raise CorruptState(f"{len(value)} bytes are not the digests of a slice")
    return value[1:]


def of_slice(txn: ReadTxn, slice_id: int) -> bytes:
    """One for each block, or none. Raises CorruptState."""
    value = txn.get(keys.digests(slice_id))
    return b"" if value is None else decode(value)


def around(txn: ReadTxn, ino: int, chunk: int, wanted: int) -> dict[int, bytes]:
    """The digests of a slice in a file's chunk, and of other slices near it. Empty if the chunk does not have that slice."""
    if not extents.holds(txn.get(keys.chunk(ino, chunk)) or extents.EMPTY, wanted):
        return {}
    found = {wanted: of_slice(txn, wanted)}
    size = 0
    for slice_id in _slices_near(txn, ino, chunk):
        if size >= _ANSWER_BYTES_MAX or len(found) >= _ANSWER_SLICES_MAX:
            break
        found[slice_id] = of_slice(txn, slice_id)
        size += len(found[slice_id])
    return found


def _slices_near(txn: ReadTxn, ino: int, chunk: int) -> Iterator[int]:
    """Yield the slices of a chunk, then of its neighbors. A fragmented chunk ends the search, which bounds its cost."""
    left = _ANSWER_SLICES_MAX * extents.RECORD_BYTES
    for other in range(_CHUNKS):
        if left > 0 and (value := txn.get(keys.chunk(ino, chunk ^ other))) is not None:
            left -= len(value)
            yield from (one.slice for one in extents.slices(value) if not one.inline and one.slice != ZEROS)
