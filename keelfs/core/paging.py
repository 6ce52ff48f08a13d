"""Scans that stay valid while the state changes."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final

from keelfs.core.txn import ReadTxn

_PAGE: Final = 32


class Paged:
    """A ReadTxn whose scans read one page at a time and keep no scan of `txn` open, so the caller may pause between pairs.

    A pair may be stale, because it was read with its page. This does not matter over a SnapshotView, which never changes.
    """

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        self.get = txn.get

    def scan(self, prefix: bytes, /, after: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        while True:
            page = list(islice(self._txn.scan(prefix, after), _PAGE))
            yield from page
            if len(page) < _PAGE:
                return
            after = page[-1][0]
