"""Answers ListSnapshots.

The controller has no credentials of its own, so a caller sees only the snapshots that the grants of its Secret cover.

Kubernetes only ever asks for a single ID, to check a snapshot that an administrator has imported. But the CSI specification
also requires full lists. Nothing records where the StorageClasses' directories are, so a full list searches the volumes for the
controller's records (catalog.py).
"""

from __future__ import annotations

import asyncio
import os
from typing import TYPE_CHECKING, Final

from grpc import StatusCode

from keelfs.core.access import grant
from keelfs.core.tree import trash
from keelfs.csi.controller import snapshots
from keelfs.csi.controller.handles import CATALOG, CsiHandle, HandleKind, joined
from keelfs.csi.controller.tree import ControllerTree, admin_of, open_tree
from keelfs.csi.serving import CsiError
from keelfs.metaserver.activity.claims import MARK

if TYPE_CHECKING:
    from keelfs.csi.secret import Secret
    from keelfs.protos import csi_pb2 as csi
    from keelfs.rpc.admin_client import AdminClient

#: The maximum number of directory entries that one search reads below a grant's directory.
ENTRIES_MAX: Final = 10_000


async def list_one(secret: Secret, handle: CsiHandle) -> list[csi.Snapshot]:
    """Return a list with only this snapshot, or an empty list if it does not exist. Raises ClientError."""
    async with open_tree(secret, handle.volume, handle.directory) as tree:
        return await _describe_existing(tree, [handle]) if tree else []


async def list_all(secret: Secret) -> list[csi.Snapshot]:
    """Return all snapshots that the Secret can access, sorted by ID. Raises ClientError."""
    with admin_of(secret) as admin:
        tops = await asyncio.to_thread(_granted_directories, admin)
    by_id: dict[str, csi.Snapshot] = {}
    for volume, top in tops:
        async with open_tree(secret, volume, top) as tree:
            if tree is not None:
                by_id |= {snapshot.snapshot_id: snapshot for snapshot in await _describe_existing(tree, await _search(tree))}
    return [by_id[key] for key in sorted(by_id)]


def _granted_directories(admin: AdminClient) -> set[tuple[str, str]]:
    """Return the (volume, directory) pairs that the caller may mount.

    If the caller has no grant, the volumes are requested anyway, so that the servers' refusal explains the problem.
    """
    grants = [grant.decode(text) for text in admin.own_grants()]
    if not grants or any(own_grant.role is grant.Role.ADMIN or own_grant.volume == grant.ALL_VOLUMES for own_grant in grants):
        return {(volume.name, "") for volume in admin.volumes()}
    return {(own_grant.volume, os.fsdecode(own_grant.path)) for own_grant in grants if own_grant.role is grant.Role.MOUNT}


async def _search(tree: ControllerTree) -> list[CsiHandle]:
    """Return the snapshot handles of all catalogs in the tree. Claims and the trash are not searched."""
    handles, directories, count = [], [(tree.top, tree.root)], 0
    for path, ino in directories:
        if await tree.xattr(ino, MARK):
            continue
        directory, is_catalog, _ = f"/{path}/".partition(f"/{CATALOG}/snapshots/")
        async for name, child in tree.entries(ino):
            if (count := count + 1) > ENTRIES_MAX:
                message = (
                    f"volume {tree.volume} has more than {ENTRIES_MAX} entries outside its claims; ask for one snapshot_id"
                )
                raise CsiError(StatusCode.FAILED_PRECONDITION, message)
            if is_catalog:
                handles.append(CsiHandle.parse(f"{tree.volume}{directory}{HandleKind.SNAPSHOT}{name}", HandleKind.SNAPSHOT))
            elif child and joined(path, name) != os.fsdecode(trash.NAME):
                directories.append((joined(path, name), child))
    return [handle for handle in handles if handle]


async def _describe_existing(tree: ControllerTree, handles: list[CsiHandle]) -> list[csi.Snapshot]:
    descriptions = []
    for handle in handles:
        try:
            descriptions.append(await snapshots.describe(tree, handle))
        except CsiError as error:
            if error.code is not StatusCode.NOT_FOUND:
                raise
    return descriptions
