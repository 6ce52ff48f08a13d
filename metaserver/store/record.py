"""The store's own record: the applied index and its digest, written under a reserved key in each checkpoint's transaction.

magic 4, format u32, applied index u64, chain digest 16       all numbers big-endian
"""

from __future__ import annotations

import struct
from pathlib import Path
from typing import Final, NamedTuple

from keelfs.core.chain import DIGEST_BYTES, NO_DIGEST
from keelfs.metaserver.store.errors import StoreCorrupt, StoreVersion
from keelfs.metaserver.store.pairs import RESERVED_BYTE

FORMAT_VERSION: Final = 1
KEY: Final = bytes([RESERVED_BYTE]) + b"keelfs"

_MAGIC: Final = b"KEEL"
_FIXED: Final = struct.Struct(">4sIQ")


class StoreRecord(NamedTuple):
    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    digest: bytes = NO_DIGEST


def pack(record: StoreRecord) -> bytes:
    return _FIXED.pack(_MAGIC, FORMAT_VERSION, record.index) + record.digest


def parse(path: Path, value: bytes | None) -> StoreRecord:
    """Decode the store's format record. Raises StoreCorrupt, StoreVersion; `path` is for the error messages."""
    if value is None or len(value) < _FIXED.size or value[:4] != _MAGIC:
        raise StoreCorrupt(f"{path} is an LMDB file, but not a KeelFS metadata store: it lacks the format record")
    _, version, index = _FIXED.unpack_from(value)
    if version != FORMAT_VERSION:
        raise StoreVersion(f"{path} has format {version}; this release reads format {FORMAT_VERSION}")
    digest = value[_FIXED.size : _FIXED.size + DIGEST_BYTES]
    if len(digest) != DIGEST_BYTES:
        raise StoreCorrupt(f"{path}: the format record ends within the digest")
    return StoreRecord(int(index), digest)
