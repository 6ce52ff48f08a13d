"""The store interface of the state machine: an ordered map from bytes to bytes.

`apply` gets a WriteTxn, queries get a ReadTxn. Keys are 1..511 bytes (LMDB's limit). The implementations and their contract
suite are in metaserver/store and tests/unit/metaserver/store.

Do not keep a bound method of a WriteTxn from one operation to the next, because the server replaces these methods when it
pauses in the middle of an entry.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol


class ReadTxn(Protocol):
    def get(self, key: bytes, /) -> bytes | None:
        """Return the value under `key`, or None."""

    def scan(self, prefix: bytes, /, after: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Yield the pairs whose key starts with `prefix`, in key order; with `after`, only keys greater than it.

        `prefix` is at least one byte. The iterator sees the state as of the call; a write while it is open is an error
        of the caller (collect first, then write).
        """


class WriteTxn(ReadTxn, Protocol):
    def put(self, key: bytes, value: bytes, /) -> None:
        """Set `key` to `value`."""

    def delete(self, key: bytes, /) -> None:
        """Remove `key`; no error when it is not there."""
