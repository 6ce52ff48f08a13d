"""Creates, expands and deletes the directories of claims.

A directory is prepared in its entry of the catalog, and then moves to its path by one rename that replaces nothing. So it
appears with its owner, data and quota, and it never takes the place of another directory. Each step can be repeated.

A read-only claim from a snapshot of its own class's directory gets no directory and no quota: its path is the snapshot.
"""

from __future__ import annotations

import hashlib
import posixpath
import re
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, NamedTuple

from grpc import StatusCode

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.log import get_logger
from keelfs.core.inode.protection import barriers_left
from keelfs.core.model import implied_inodes
from keelfs.csi import names
from keelfs.csi.controller import catalog
from keelfs.csi.controller.catalog import DATA, MADE, CatalogEntry, CatalogRecord
from keelfs.csi.controller.handles import HandleKind, joined
from keelfs.csi.controller.tree import ControllerTree, opened
from keelfs.csi.parameters import PLACEHOLDER, PLAIN_NAME, SNAPSHOTS
from keelfs.csi.serving import CsiError
from keelfs.metaserver.activity.claims import CLAIM_NAME, MARK

if TYPE_CHECKING:
    from collections.abc import Mapping

    from keelfs.csi.controller.handles import CsiHandle
    from keelfs.csi.parameters import ClassParameters
    from keelfs.csi.secret import Secret

_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Capacity:
    """The requested range of a claim's size, in bytes; 0 = not given."""

    least: int
    most: int

    @property
    def quota(self) -> int:
        return self.least or self.most

    def allows(self, quota: int) -> bool:
        """Whether a quota is within the requested range. A quota of 0 means no limit."""
        return self.least <= quota <= (self.most or quota) if quota else not self.most


@dataclass(frozen=True, slots=True)
class VolumeRequest:
    """A valid request for a volume."""

    name: str
    handle: CsiHandle
    parameters: ClassParameters
    path: str  # below the directory of the class
    capacity: Capacity
    source: CsiHandle | None
    claim: str  # NAMESPACE/NAME; "" if the provisioner does not tell
    read_only: bool  # in all its access modes

    @property
    def record(self) -> CatalogRecord:
        given = self.parameters
        terms = hashlib.sha256(repr((given.uid, given.gid, given.mode, given.inodes, given.policy)).encode()).hexdigest()[:16]
        source = str(self.source or "")
        return CatalogRecord(name=self.name, source=source, path=self.path, terms=terms, skip_trash=given.reclaim == "remove")


class Created(NamedTuple):
    path: str  # below the directory of the class
    capacity: int  # in bytes


def path_for(handle: CsiHandle, parameters: ClassParameters, metadata: Mapping[str, str]) -> str:
    """Fill in the class's pattern. Raises CsiError."""
    known = {
        "pv.name": handle.name,
        "pvc.name": metadata.get(names.CLAIM_NAME, ""),
        "pvc.namespace": metadata.get(names.CLAIM_NAMESPACE, ""),
    }
    for key in PLACEHOLDER.findall(parameters.path_pattern):
        if not re.fullmatch(PLAIN_NAME, known[key]):
            why = f"pathPattern needs a valid ${{{key}}}; start the provisioner with --extra-create-metadata"
            raise CsiError(StatusCode.INVALID_ARGUMENT, why)
    path = PLACEHOLDER.sub(lambda found: known[found[1]], parameters.path_pattern)
    if not all(re.fullmatch(PLAIN_NAME, name) for name in path.split("/")):
        raise CsiError(StatusCode.INVALID_ARGUMENT, "pathPattern gives a name of more than 255 bytes; shorten the claim's name")
    return DATA if parameters.store else path


async def create(secret: Secret, wanted: VolumeRequest) -> Created:
    """Create a claim's directory, from the nearest existing directory above it. Raises ClientError."""
    handle = wanted.handle
    top = posixpath.commonpath([handle.directory, (wanted.source or handle).directory])
    async with opened(secret, handle.volume, top) as tree:
        if tree is not None:
            return await _create(tree, wanted)
    try:
        while top:
            top = posixpath.dirname(top)
            async with opened(secret, handle.volume, top) as tree:
                if tree is not None:
                    return await _create(tree, wanted)
    except ClientError as error:
        if error.exit_code != ExitCode.DENIED:
            raise
        why = f"volume {handle.volume} or its directory /{handle.directory} does not exist; create it, or correct the class"
        raise CsiError(StatusCode.INVALID_ARGUMENT, why) from error
    why = f"volume {handle.volume} does not exist; create it with `keelfs format`, or correct the class"
    raise CsiError(StatusCode.INVALID_ARGUMENT, why)


async def expand(secret: Secret, handle: CsiHandle, capacity: Capacity) -> int:
    """Raise the quota if necessary, and return it. A default limit of inodes grows with it. Raises ClientError."""
    async with opened(secret, handle.volume, handle.directory) as tree:
        entry, ino = await catalog.existing(tree, handle)
        assert tree is not None
        if entry.is_in_snapshot:
            return capacity.quota
        limits = (await tree.account(ino)).limits
        quota = limits.bytes
        if capacity.most and quota > capacity.most:
            raise CsiError(StatusCode.OUT_OF_RANGE, f"the volume has {quota} bytes already, and cannot shrink")
        if quota < capacity.quota:
            is_default = limits.inodes in (0, implied_inodes(quota))
            await tree.limit(ino, capacity.quota, implied_inodes(capacity.quota) if is_default else None)
        return max(quota, capacity.quota)


async def delete(secret: Secret, handle: CsiHandle) -> None:
    """Delete a volume or a snapshot. A missing one is no error. Raises ClientError."""
    async with opened(secret, handle.volume, handle.directory) as tree:
        if tree is not None:
            await catalog.erase(tree, handle)


async def _create(tree: ControllerTree, wanted: VolumeRequest) -> Created:
    if wanted.parameters.reclaim == "remove" and tree.terms.confined:
        why = "reclaim: remove bypasses the trash, which needs a grant for the whole volume; use reclaim: trash"
        raise CsiError(StatusCode.PERMISSION_DENIED, why)
    if snapshot := await _snapshot_to_mount(tree, wanted):
        async with catalog.entered(tree, wanted.handle, replace(wanted, path=snapshot.record.path).record) as entry:
            if not await catalog.data_of(tree, entry):
                await catalog.add_reader(tree, entry, snapshot.handle)
        return Created(snapshot.record.path, wanted.capacity.quota)
    async with catalog.entered(tree, wanted.handle, wanted.record) as entry:
        try:
            if not (ino := await catalog.data_of(tree, entry)):
                await _prepare(tree, wanted, entry)
                ino = await _publish(tree, entry)
        except CsiError:
            if not (ino := await catalog.data_of(tree, entry)):  # another controller may have finished the same call
                raise
    if (spare := await tree.child(entry.ino, DATA)) is not None:  # both have prepared one
        await tree.remove(joined(wanted.handle.entry, DATA), spare.ino, skip_trash=True)
    quota = (await tree.account(ino)).limits.bytes
    if not wanted.capacity.allows(quota):
        raise CsiError(StatusCode.ALREADY_EXISTS, f"{wanted.handle} exists with a capacity of {quota} bytes; use another name")
    return Created(wanted.path, quota)


async def _snapshot_to_mount(tree: ControllerTree, wanted: VolumeRequest) -> CatalogEntry | None:
    """The snapshot that a read-only claim mounts. A class with another directory may lack a grant for it, and gets a clone."""
    source = wanted.source
    if not (wanted.read_only and source and source.kind is HandleKind.SNAPSHOT and source.directory == wanted.handle.directory):
        return None
    return await catalog.read(tree, source)


async def _prepare(tree: ControllerTree, wanted: VolumeRequest, entry: CatalogEntry) -> None:
    given, staged = wanted.parameters, await tree.child(entry.ino, DATA)
    if staged is None and await tree.xattr(entry.ino, MADE):
        return  # it was published; an empty directory must not replace it
    if staged is None and await tree.find(entry.path):
        raise _occupied(entry)  # before a clone, which may take long
    if wanted.source is None:
        ino = await tree.directory(entry.ino, DATA, 0o700)
        await tree.set_owner(ino, given.uid, given.gid, int(given.mode, 8))
    else:
        ino = staged.ino if staged else await _copy(tree, wanted.source, entry, wanted.capacity)
        _require_capacity((await tree.account(ino)).bytes_used, wanted.capacity)  # the source may have grown meanwhile
    await tree.set_xattr(ino, MARK, entry.handle.name.encode())
    await tree.set_xattr(ino, CLAIM_NAME, wanted.claim.encode())  # even if empty: a clone has that of its source
    await tree.limit(ino, wanted.capacity.quota, given.inodes or implied_inodes(wanted.capacity.quota))
    if given.policy:
        await tree.set_policy(joined(wanted.handle.entry, DATA), ino, given.policy)
    await tree.set_xattr(entry.ino, MADE, b"%d" % ino, once=True)


async def _copy(tree: ControllerTree, source: CsiHandle, entry: CatalogEntry, capacity: Capacity) -> int:
    found, original = await catalog.existing(tree, source)
    _require_capacity(await catalog.size_of(tree, found, original), capacity)
    await tree.clone(original, entry.ino, DATA)
    if (made := await tree.child(entry.ino, DATA)) is None:
        raise catalog.not_found(str(source), source.kind)
    own, claim = await tree.permissions(made), found.path.partition(f"/{SNAPSHOTS}/")[0]
    barriers = barriers_left(await tree.permissions_above(claim), await tree.permissions_above(entry.path), 0)
    if own.copied_by(0, barriers) != own:  # it is not reduced, because its pods need the permissions
        _log.warning(
            "the copy of a claim may admit more users than its source; restrict the directory of its class",
            source=claim,
            copy=entry.path,
        )
    return made.ino


def _require_capacity(used: int, capacity: Capacity) -> None:
    if capacity.quota and used > capacity.quota:
        raise CsiError(StatusCode.OUT_OF_RANGE, f"the source holds {used} bytes; request at least that much")


async def _publish(tree: ControllerTree, entry: CatalogEntry) -> int:
    above, name = posixpath.split(entry.path)
    await tree.move(entry.ino, DATA, await catalog.parents(tree, above), name)
    if ino := await catalog.data_of(tree, entry):
        return ino
    if await tree.child(entry.ino, DATA):
        raise _occupied(entry)
    raise CsiError(StatusCode.FAILED_PRECONDITION, f"/{entry.path} was created for this claim, and then moved or removed")


def _occupied(entry: CatalogEntry) -> CsiError:
    return CsiError(
        StatusCode.FAILED_PRECONDITION,
        f"/{entry.path} exists in volume {entry.handle.volume}, and was not created for this claim. Use another name for the "
        "claim, or delete the PersistentVolume of its predecessor, or move the directory away",
    )
