"""The controller's records, stored in `.csi` in the directory of each StorageClass.

Only root can enter `.csi`, and it is outside all claims.

    .csi/volumes/NAME                 an entry: a directory with a CatalogRecord as an extended attribute
    .csi/volumes/NAME/data            the claim's directory, until it is complete and moves to its path
    .csi/snapshots/NAME               the entry of the snapshot NAME of a claim's directory
    .csi/snapshots/NAME/reader-NAME   an empty directory for each read-only claim that mounts the snapshot

An entry is created before anything else, and removed after everything else. So a retry finds the leftovers of a crash.

A snapshot is removed once its entry is marked as deleted and has no readers. A reader registers before it checks the mark, and
a deletion sets the mark before it checks for readers. So at least one side sees the other, and no lock is needed, even between
two controllers.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from grpc import StatusCode
from pydantic import BaseModel, Field, ValidationError

from keelfs.base.errors import ClientError
from keelfs.csi.controller.handles import CATALOG, CsiHandle, HandleKind, joined
from keelfs.csi.controller.tree import GONE, ControllerTree
from keelfs.csi.parameters import SNAPSHOTS, in_snapshot
from keelfs.csi.serving import CsiError, code_of
from keelfs.metaserver.activity.claims import MARK

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from keelfs.protos import meta_pb2 as pb

DATA: Final = "data"
#: An extended attribute of an entry: the inode number of the claim's directory. It is set once the directory has its owner,
#: data and quota. The value is 0 for a claim that has become a reader of its snapshot. The directory also points back to the
#: entry, with the attribute MARK. Both are needed: only MARK is still valid after a restore from a backup, but a privileged pod
#: can change MARK.
DATA_INODE: Final = b"trusted.keelfs.made"
#: An extended attribute of a snapshot's entry, set when its VolumeSnapshot has been deleted.
DELETED: Final = b"trusted.keelfs.deleted"
_READER: Final = "reader-"
_RECORD: Final = b"trusted.keelfs.record"


class CatalogRecord(BaseModel, frozen=True):
    """The immutable record of the request that created a volume or snapshot.

    Unknown fields are ignored, so that a later release can add fields.
    """

    name: str  # the name in the CSI request
    source: str = ""  # the ID of the source volume or snapshot
    path: str = Field(min_length=1)  # the path of the data, relative to the class's directory
    terms: str = ""  # a digest of the parameters that shape the directory
    skip_trash: bool = False  # deleting the data bypasses the trash
    capacity: int = 0  # for a snapshot: the quota of the claim that it was taken from


@dataclass(frozen=True, slots=True)
class CatalogEntry:
    handle: CsiHandle
    ino: int
    record: CatalogRecord

    @property
    def path(self) -> str:
        """The path of the entry's data."""
        return joined(self.handle.directory, self.record.path)

    @property
    def is_in_snapshot(self) -> bool:
        """Whether the data is in a snapshot, as for a snapshot itself and the read-only claims that mount it."""
        return in_snapshot(self.record.path)

    @property
    def origin(self) -> CsiHandle | None:
        """The snapshot that this claim mounts."""
        return CsiHandle.parse(self.record.source, HandleKind.SNAPSHOT) if self.is_in_snapshot else None


async def read(tree: ControllerTree, handle: CsiHandle) -> CatalogEntry | None:
    ino = await tree.find(handle.entry)
    text = await tree.xattr(ino, _RECORD) if ino else b""
    try:
        return CatalogEntry(handle, ino, CatalogRecord.model_validate_json(text)) if text else None
    except ValidationError:
        raise CsiError(StatusCode.FAILED_PRECONDITION, f"the record of {handle} is damaged; remove {handle.entry}") from None


async def snapshot_of(tree: ControllerTree, entry: CatalogEntry) -> pb.SnapshotInfo | None:
    """Return the snapshot that contains the entry's data, if any."""
    directory, _, name = entry.path.rpartition(f"/{SNAPSHOTS}/")
    return await tree.snapshot(directory, name) if entry.is_in_snapshot else None


async def data_of(tree: ControllerTree, entry: CatalogEntry) -> int:
    """Return the inode of the entry's directory, or 0 if the directory is missing or was not created for this entry."""
    if entry.is_in_snapshot:
        is_unfinished = entry.handle.kind is HandleKind.VOLUME and not await tree.xattr(entry.ino, DATA_INODE)
        snapshot = None if is_unfinished else await snapshot_of(tree, entry)
        return snapshot.root if snapshot else 0
    ino = await tree.find(entry.path)
    if not ino:
        return 0
    is_own = await tree.xattr(entry.ino, DATA_INODE) == b"%d" % ino or await tree.xattr(ino, MARK) == entry.handle.name.encode()
    return ino if is_own else 0


async def size_of(tree: ControllerTree, entry: CatalogEntry, ino: int) -> int:
    """Return the size in bytes of the entry's data. `ino` is the inode of its directory."""
    snapshot = await snapshot_of(tree, entry)
    return snapshot.size if snapshot else (await tree.account(ino)).bytes_used


async def require_entry(tree: ControllerTree | None, handle: CsiHandle) -> tuple[CatalogEntry, int]:
    """Return an entry and the inode of its data. Raises CsiError (NOT_FOUND) if either is missing."""
    entry = tree and await read(tree, handle)
    ino = await data_of(tree, entry) if tree and entry and not await tree.xattr(entry.ino, DELETED) else 0
    if not entry or not ino:
        raise not_found(str(handle), handle.kind)
    return entry, ino


def not_found(text: str, kind: HandleKind) -> CsiError:
    return CsiError(
        StatusCode.NOT_FOUND, f"the {kind.name.lower()} {text[:128]!r} does not exist, or was not created by this driver"
    )


@contextlib.asynccontextmanager
async def ensure_entry(tree: ControllerTree, handle: CsiHandle, record: CatalogRecord) -> AsyncIterator[CatalogEntry]:
    """Yield the entry with this record, and create it first if necessary.

    If the `with` block fails with any code but UNAVAILABLE, an unfinished entry is removed, because the CSI caller will not
    retry. Raises CsiError (ALREADY_EXISTS) if the name exists with a different record.
    """
    entry = await read(tree, handle)
    if entry is not None and entry.record != record:
        raise _name_conflict(handle)
    try:
        yield entry or await _create(tree, handle, record)
    except ClientError as error:
        if code_of(error) is not StatusCode.UNAVAILABLE:
            await _undo(tree, handle, record)
        raise


async def add_reader(tree: ControllerTree, claim: CatalogEntry, snapshot: CsiHandle) -> None:
    """Register a claim as a reader, which keeps the snapshot until the claim is erased. Raises CsiError (NOT_FOUND)."""
    entry, _ = await require_entry(tree, snapshot)
    await tree.directory(entry.ino, _READER + claim.handle.name, 0o700)
    await require_entry(tree, snapshot)  # check again: a concurrent deletion may have missed this reader
    await tree.set_xattr(claim.ino, DATA_INODE, b"0")


async def erase(tree: ControllerTree, handle: CsiHandle) -> None:
    """Remove an entry and its data, in whatever state they are. A snapshot stays until its last reader is erased."""
    if (entry := await read(tree, handle)) is None:
        await _remove(tree, handle.entry)
        return
    if entry.origin is not None:
        await _remove_reader(tree, entry.origin, handle)
    elif entry.is_in_snapshot:
        await tree.set_xattr(entry.ino, DELETED, b"1", *GONE)  # another controller may already have removed the entry
        if await tree.first_names(entry.ino):
            return
        if snapshot := await snapshot_of(tree, entry):
            await tree.delete_snapshot(snapshot.number)
    elif data := await data_of(tree, entry):
        await tree.remove(entry.path, data, skip_trash=entry.record.skip_trash)
    await _remove(tree, handle.entry, skip_trash=entry.record.skip_trash)


async def _remove_reader(tree: ControllerTree, snapshot: CsiHandle, claim: CsiHandle) -> None:
    await _remove(tree, joined(snapshot.entry, _READER + claim.name))
    if (entry := await read(tree, snapshot)) and await tree.xattr(entry.ino, DELETED):
        await erase(tree, snapshot)


async def _remove(tree: ControllerTree, path: str, *, skip_trash: bool = True) -> None:
    if ino := await tree.find(path):
        await tree.remove(path, ino, skip_trash=skip_trash)


async def make_directories(tree: ControllerTree, path: str) -> int:
    """Create all directories of a path, and return the inode of the last. Raises CsiError if the path is inside a claim."""
    ino = tree.root
    await _require_no_claim(tree, ino, path)
    for name in tree.names(path):
        ino = await tree.directory(ino, name, 0o700 if name == CATALOG else 0o755)
        await _require_no_claim(tree, ino, path)
    return ino


async def _require_no_claim(tree: ControllerTree, ino: int, path: str) -> None:
    if await tree.xattr(ino, MARK):
        message = f"/{path} lies in the directory of another claim; give each class its own directory"
        raise CsiError(StatusCode.FAILED_PRECONDITION, message)


async def _create(tree: ControllerTree, handle: CsiHandle, record: CatalogRecord) -> CatalogEntry:
    await tree.set_xattr(await make_directories(tree, handle.entry), _RECORD, record.model_dump_json().encode(), once=True)
    entry = await read(tree, handle)  # another controller may have been faster
    if entry is None or entry.record != record:
        raise _name_conflict(handle)
    return entry


async def _undo(tree: ControllerTree, handle: CsiHandle, record: CatalogRecord) -> None:
    entry = await read(tree, handle)
    if entry is None or (entry.record == record and not await data_of(tree, entry)):
        if entry is not None and entry.origin is not None:
            await _remove_reader(tree, entry.origin, handle)
        await _remove(tree, handle.entry)


def _name_conflict(handle: CsiHandle) -> CsiError:
    return CsiError(StatusCode.ALREADY_EXISTS, f"{handle} exists with another source or other parameters; use another name")
