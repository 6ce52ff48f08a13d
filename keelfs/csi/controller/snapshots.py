"""VolumeSnapshots: snapshots of a claim's directory. Each has a hold, so that only the controller deletes it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from grpc import StatusCode

from keelfs.csi.controller import catalog
from keelfs.csi.controller.catalog import CatalogEntry, Record
from keelfs.csi.controller.handles import joined
from keelfs.csi.controller.tree import Tree, opened
from keelfs.csi.parameters import SNAPSHOTS
from keelfs.csi.serving import CsiError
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
        if begun is not None and await tree.xattr(begun.ino, catalog.DELETED):
            raise CsiError(StatusCode.ALREADY_EXISTS, f"{handle} was deleted, but claims still use it; use another name")
        path = begun.record.path if begun else await _path(tree, source, handle)
        record = Record(name=name, source=str(source), path=path, skip_trash=True)
        async with catalog.entered(tree, handle, record) as entry:
            await tree.hold_snapshot(await _create_once(tree, entry, source))
            return await _described(tree, handle)


async def get(secret: Secret, handle: Handle) -> csi.Snapshot:
    """Raises ClientError."""
    async with opened(secret, handle.volume, handle.directory) as tree:
        if tree is None:
            raise catalog.not_found(str(handle), handle.kind)
        return await _described(tree, handle)


async def _path(tree: Tree, source: Handle, handle: Handle) -> str:
    claim, _ = await catalog.existing(tree, source)
    if claim.origin is not None:
        why = f"the claim mounts the snapshot {claim.origin}, and never changes; use that snapshot, or clone the claim"
        raise CsiError(StatusCode.INVALID_ARGUMENT, why)
    return joined(claim.record.path, SNAPSHOTS, handle.name)


async def _create_once(tree: Tree, entry: CatalogEntry, source: Handle) -> int:
    """Create the entry's snapshot unless it exists; returns its number."""
    if found := await catalog.snapshot_of(tree, entry):
        return found.number
    claim, ino = await catalog.existing(tree, source)
    await tree.create_snapshot(claim.path, ino, entry.handle.name)
    if found := await catalog.snapshot_of(tree, entry):
        return found.number
    await catalog.existing(tree, source)  # NOT_FOUND if the claim was deleted meanwhile
    raise CsiError(StatusCode.FAILED_PRECONDITION, f"the claim has a file or directory named {SNAPSHOTS} at its top; rename it")


async def _described(tree: Tree, handle: Handle) -> csi.Snapshot:
    entry, _ = await catalog.existing(tree, handle)
    snapshot = csi.Snapshot(snapshot_id=str(handle), source_volume_id=entry.record.source, ready_to_use=True)
    if found := await catalog.snapshot_of(tree, entry):
        snapshot.size_bytes = found.size
        snapshot.creation_time.FromNanoseconds(found.created_ns)
    return snapshot
