"""Snapshots: clones of a claim's directory, in the catalog, where no pod can reach them."""

from __future__ import annotations

import posixpath
from typing import TYPE_CHECKING

from keelfs.csi.controller import catalog
from keelfs.csi.controller.catalog import DATA, Record
from keelfs.csi.controller.tree import Tree, opened
from keelfs.protos import csi_pb2 as csi

if TYPE_CHECKING:
    from keelfs.csi.controller.handles import Handle
    from keelfs.csi.secret import Secret


async def create(secret: Secret, source: Handle, name: str) -> csi.Snapshot:
    """Raises ClientError."""
    handle = source.snapshot(name)
    async with opened(secret, handle.volume, handle.directory) as tree:
        if tree is None:
            raise catalog.not_found(str(source), source.kind)
        begun = await catalog.read(tree, handle)  # a finished snapshot no longer needs its source
        model = begun or (await catalog.existing(tree, source))[0]
        async with catalog.entered(
            tree, handle, Record(name=name, source=str(source), skip_trash=model.record.skip_trash)
        ) as entry:
            if await tree.child(entry.ino, DATA) is None:
                _, original = await catalog.existing(tree, source)
                await tree.clone(original, entry.ino, DATA)
            return await _described(tree, handle)


async def get(secret: Secret, handle: Handle) -> csi.Snapshot:
    """Raises ClientError."""
    async with opened(secret, handle.volume, handle.directory) as tree:
        if tree is None:
            raise catalog.not_found(str(handle), handle.kind)
        return await _described(tree, handle)


async def _described(tree: Tree, handle: Handle) -> csi.Snapshot:
    entry, ino = await catalog.existing(tree, handle)
    size = (await tree.account(ino)).bytes_used
    told = csi.Snapshot(snapshot_id=str(handle), source_volume_id=entry.record.source, size_bytes=size, ready_to_use=True)
    if found := await tree.child(await tree.find(posixpath.dirname(handle.entry)), handle.name):
        told.creation_time.FromSeconds(found.mtime_s)  # the clone was the last change of the entry
    return told
