"""VolumeSnapshots: snapshots of a claim's directory. Each has a hold, so that only the controller deletes it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from grpc import StatusCode

from keelfs.base.errors import ClientError
from keelfs.csi.controller import catalog
from keelfs.csi.controller.catalog import CatalogEntry, CatalogRecord
from keelfs.csi.controller.handles import joined
from keelfs.csi.controller.tree import ControllerTree, open_tree
from keelfs.csi.parameters import SNAPSHOTS
from keelfs.csi.serving import CsiError, code_of
from keelfs.protos import csi_pb2 as csi

if TYPE_CHECKING:
    from keelfs.csi.controller.handles import CsiHandle
    from keelfs.csi.secret import Secret


async def create(secret: Secret, source: CsiHandle, name: str) -> csi.Snapshot:
    """Create a snapshot. Raises ClientError, with a code that tells the snapshotter whether the snapshot may exist.

    After RESOURCE_EXHAUSTED, UNAVAILABLE or ABORTED, the snapshotter blocks the deletion of the VolumeSnapshot. After any other
    code, it deletes the VolumeSnapshot without calling DeleteSnapshot.
    """
    try:
        return await _create(secret, source, name)
    except ClientError as error:
        if code_of(error) is StatusCode.RESOURCE_EXHAUSTED:
            raise CsiError(StatusCode.FAILED_PRECONDITION, str(error)) from error
        raise


async def _create(secret: Secret, source: CsiHandle, name: str) -> csi.Snapshot:
    handle = source.snapshot(name)
    async with open_tree(secret, handle.volume, handle.directory) as tree:
        if tree is None:
            raise catalog.not_found(str(source), source.kind)
        # A retry reuses the existing record, so a finished snapshot is returned even if its source claim is gone.
        existing = await catalog.read(tree, handle)
        if existing is not None and await tree.xattr(existing.ino, catalog.DELETED):
            raise CsiError(StatusCode.ALREADY_EXISTS, f"{handle} was deleted, but claims still use it; use another name")
        record = existing.record if existing else await _record(tree, source, name)
        async with catalog.ensure_entry(tree, handle, record.model_copy(update={"name": name, "source": str(source)})) as entry:
            number = await _create_once(tree, entry, source)
            try:
                await tree.hold_snapshot(number)
                return await describe(tree, handle)
            except ClientError as error:
                raise CsiError(StatusCode.UNAVAILABLE, f"{handle} exists, but is not ready: {error}") from error


async def get(secret: Secret, handle: CsiHandle) -> csi.Snapshot:
    """Describe a snapshot. Raises ClientError."""
    async with open_tree(secret, handle.volume, handle.directory) as tree:
        if tree is None:
            raise catalog.not_found(str(handle), handle.kind)
        return await describe(tree, handle)


async def _record(tree: ControllerTree, source: CsiHandle, name: str) -> CatalogRecord:
    claim, ino = await catalog.require_entry(tree, source)
    if claim.origin is not None:
        message = f"the claim mounts the snapshot {claim.origin}, and never changes; use that snapshot, or clone the claim"
        raise CsiError(StatusCode.INVALID_ARGUMENT, message)
    path = joined(claim.record.path, SNAPSHOTS, source.snapshot(name).name)
    quota = (await tree.account(ino)).limits.bytes
    return CatalogRecord(name=name, source=str(source), path=path, skip_trash=True, capacity=quota)


async def _create_once(tree: ControllerTree, entry: CatalogEntry, source: CsiHandle) -> int:
    """Create the entry's snapshot unless it exists; returns its number."""
    if snapshot := await catalog.snapshot_of(tree, entry):
        return snapshot.number
    claim, ino = await catalog.require_entry(tree, source)
    await tree.create_snapshot(claim.path, ino, entry.handle.name)
    if snapshot := await catalog.snapshot_of(tree, entry):
        return snapshot.number
    await catalog.require_entry(tree, source)  # NOT_FOUND if the claim was deleted meanwhile
    raise CsiError(StatusCode.FAILED_PRECONDITION, f"the claim has a file or directory named {SNAPSHOTS} at its top; rename it")


async def describe(tree: ControllerTree, handle: CsiHandle) -> csi.Snapshot:
    """Describe a snapshot. Raises ClientError.

    The reported size is the claim's capacity, because tools request exactly this size for a restore. With the size of the data,
    the restored claim would be full, would allow too few inodes, or would be refused by Kubernetes for having a size of 0.
    """
    entry, _ = await catalog.require_entry(tree, handle)
    snapshot = csi.Snapshot(snapshot_id=str(handle), source_volume_id=entry.record.source, ready_to_use=True)
    if info := await catalog.snapshot_of(tree, entry):
        snapshot.size_bytes = max(entry.record.capacity, info.size)
        snapshot.creation_time.FromNanoseconds(info.created_ns)
    return snapshot
