"""VolumeSnapshots: snapshots of a claim's directory. Each has a hold, so that only the controller deletes it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from grpc import StatusCode

from keelfs.base.errors import ClientError
from keelfs.csi.controller import catalog
from keelfs.csi.controller.catalog import CatalogEntry, CatalogRecord
from keelfs.csi.controller.handles import joined
from keelfs.csi.controller.tree import ControllerTree, opened
from keelfs.csi.parameters import SNAPSHOTS
from keelfs.csi.serving import CsiError, code_of
from keelfs.protos import csi_pb2 as csi

if TYPE_CHECKING:
    from keelfs.csi.controller.handles import CsiHandle
    from keelfs.csi.secret import Secret


async def create(secret: Secret, source: CsiHandle, name: str) -> csi.Snapshot:
    """Create a snapshot. Raises ClientError, with a code that tells the snapshotter whether the snapshot may exist.

    After RESOURCE_EXHAUSTED, UNAVAILABLE or ABORTED, the snapshotter lets nobody delete the VolumeSnapshot. After any other
    code, it deletes the VolumeSnapshot without a call of DeleteSnapshot."""
    try:
        return await _create(secret, source, name)
    except ClientError as error:
        if code_of(error) is StatusCode.RESOURCE_EXHAUSTED:
            raise CsiError(StatusCode.FAILED_PRECONDITION, str(error)) from error
        raise


async def _create(secret: Secret, source: CsiHandle, name: str) -> csi.Snapshot:
    handle = source.snapshot(name)
    async with opened(secret, handle.volume, handle.directory) as tree:
        if tree is None:
            raise catalog.not_found(str(source), source.kind)
        begun = await catalog.read(tree, handle)  # a finished snapshot no longer needs its source
        if begun is not None and await tree.xattr(begun.ino, catalog.DELETED):
            raise CsiError(StatusCode.ALREADY_EXISTS, f"{handle} was deleted, but claims still use it; use another name")
        record = begun.record if begun else await _record(tree, source, name)
        async with catalog.entered(tree, handle, record.model_copy(update={"name": name, "source": str(source)})) as entry:
            number = await _create_once(tree, entry, source)
            try:
                await tree.hold_snapshot(number)
                return await described(tree, handle)
            except ClientError as error:
                raise CsiError(StatusCode.UNAVAILABLE, f"{handle} exists, but is not ready: {error}") from error


async def get(secret: Secret, handle: CsiHandle) -> csi.Snapshot:
    """Describe a snapshot. Raises ClientError."""
    async with opened(secret, handle.volume, handle.directory) as tree:
        if tree is None:
            raise catalog.not_found(str(handle), handle.kind)
        return await described(tree, handle)


async def _record(tree: ControllerTree, source: CsiHandle, name: str) -> CatalogRecord:
    claim, ino = await catalog.existing(tree, source)
    if claim.origin is not None:
        why = f"the claim mounts the snapshot {claim.origin}, and never changes; use that snapshot, or clone the claim"
        raise CsiError(StatusCode.INVALID_ARGUMENT, why)
    path, quota = joined(claim.record.path, SNAPSHOTS, source.snapshot(name).name), (await tree.account(ino)).limits.bytes
    return CatalogRecord(name=name, source=str(source), path=path, skip_trash=True, capacity=quota)


async def _create_once(tree: ControllerTree, entry: CatalogEntry, source: CsiHandle) -> int:
    """Create the entry's snapshot unless it exists; returns its number."""
    if found := await catalog.snapshot_of(tree, entry):
        return found.number
    claim, ino = await catalog.existing(tree, source)
    await tree.create_snapshot(claim.path, ino, entry.handle.name)
    if found := await catalog.snapshot_of(tree, entry):
        return found.number
    await catalog.existing(tree, source)  # NOT_FOUND if the claim was deleted meanwhile
    raise CsiError(StatusCode.FAILED_PRECONDITION, f"the claim has a file or directory named {SNAPSHOTS} at its top; rename it")


async def described(tree: ControllerTree, handle: CsiHandle) -> csi.Snapshot:
    """Describe a snapshot. Raises ClientError.

    Its size is that of its claim. Tools request exactly this size for a restore, and the size of the data would give them a
    claim that is full, that allows too few inodes, or that Kubernetes refuses because its size is 0."""
    entry, _ = await catalog.existing(tree, handle)
    snapshot = csi.Snapshot(snapshot_id=str(handle), source_volume_id=entry.record.source, ready_to_use=True)
    if found := await catalog.snapshot_of(tree, entry):
        snapshot.size_bytes = max(entry.record.capacity, found.size)
        snapshot.creation_time.FromNanoseconds(found.created_ns)
    return snapshot
