"""The keys and values of the store, and which keys it accepts."""

from __future__ import annotations

from typing import Final

KEY_MAX: Final = 511
#: Keys that start with this byte belong to the store (format, index). The core's prefixes are printable.
RESERVED_BYTE: Final = 0
Pair = tuple[bytes, bytes]


def check_key(key: bytes) -> None:
    """Raise ValueError for a key that the store cannot hold.

    Checking at the write, instead of at the next checkpoint, puts the faulty caller into the traceback.
    """
    if not 0 < len(key) <= KEY_MAX:
        raise ValueError(f"a key has 1..{KEY_MAX} bytes, not {len(key)}")
    if key[0] == RESERVED_BYTE:
        raise ValueError("keys that start with a zero byte belong to the store")
