"""Finds the snapshot that a client means by `DIRECTORY/.snapshots/NAME` when the directory is gone, or is another one now."""

from __future__ import annotations

from collections.abc import Callable

from keelfs.core.access.grant import components
from keelfs.core.paging import Paged
from keelfs.core.snapshots import catalog, namespace
from keelfs.core.snapshots.catalog import Scope, Snapshot
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.session.turns import Share


async def find(
    txn: ReadTxn, volume: int, path: bytes, accepts: Callable[[Snapshot], bool], share: Share
) -> tuple[Snapshot, int] | None:
    """The newest accepted snapshot whose record fits the beginning of a path, and how many names that are."""
    names = components(path)
    if namespace.NAME not in names[:-1]:
        return None
    at = names.index(namespace.NAME)
    async for number in share.paced(catalog.numbers(Paged(txn), volume)):
        one = catalog.by_number(txn, volume, number)
        if one is None or one.scope is not Scope.USER or one.name != names[at + 1] or not one.path:
            continue
        if components(one.path) == names[:at] and accepts(one):
            return one, at + 2
    return None
