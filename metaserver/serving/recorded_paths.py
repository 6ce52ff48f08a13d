"""Resolves `DIRECTORY/.snapshots/NAME` by the snapshots' recorded paths, when the directory was removed or replaced."""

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
    """Find the newest snapshot that `accepts` allows and whose recorded path and name match the beginning of `path`.

    Returns the snapshot and the number of path components that matched, or None.
    """
    names = components(path)
    if namespace.NAME not in names[:-1]:
        return None
    depth = names.index(namespace.NAME)
    async for number in share.paced(catalog.numbers(Paged(txn), volume)):
        snapshot = catalog.by_number(txn, volume, number)
        if snapshot is None or snapshot.scope is not Scope.USER or snapshot.name != names[depth + 1] or not snapshot.path:
            continue
        if components(snapshot.path) == names[:depth] and accepts(snapshot):
            return snapshot, depth + 2
    return None
