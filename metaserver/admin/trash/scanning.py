"""Reads directories and the trash in small portions, so that the state may change between two items."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from keelfs.core import codec, keys
from keelfs.core.space import budgets
from keelfs.core.tree import trash
from keelfs.core.txn import ReadTxn

STEP: Final = 500


class Listed(NamedTuple):
    cookie: int
    ino: int
    kind: int
    name: bytes


def listed(txn: ReadTxn, directory: int, after: int = 0) -> Iterator[Listed]:
    """Yield a directory's entries after a cookie."""
    while pairs := list(islice(txn.scan(keys.listings(directory), keys.listing(directory, after)), STEP)):
        yield from (Listed(keys.number_at(key, 9), *codec.decode_listing(value)) for key, value in pairs)
        after = keys.number_at(pairs[-1][0], 9)


def labels(txn: ReadTxn, volume: int) -> Iterator[Listed]:
    """Yield every entry of a volume's trash, without reading its inode."""
    record = trash.of_volume(txn, volume)
    for hour in listed(txn, record.ino) if record is not None else ():
        for owner in listed(txn, hour.ino):
            yield from listed(txn, owner.ino)


def newest_first(txn: ReadTxn, volume: int, last: int | None) -> Iterator[tuple[int, int]]:
    """Yield (turn, inode number) for the entries of the trash, from the turn `last` down.

    Scans go only forwards, so this reads one range of turns at a time. A range without entries yields the inode number 0.
    """
    ledger = keys.ledger(volume)
    newest = budgets.of_account(txn, ledger).turns
    end = newest if last is None else min(newest, last)
    oldest, _ = next(budgets.oldest(txn, ledger), (end + 1, 0))
    for top in range(end, oldest - 1, -STEP):
        pairs = list(islice(budgets.oldest(txn, ledger, max(top - STEP, 0)), STEP))
        yield from [pair for pair in reversed(pairs) if pair[0] <= top] or [(top, 0)]
