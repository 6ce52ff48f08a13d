"""The controller's records, in `.csi` in the directory of a class. Only root can enter it, and no claim contains it.

    .csi/volumes/NAME                 an entry: a directory with a CatalogRecord as an extended attribute
    .csi/volumes/NAME/data            the claim's directory, until it is complete and moves to its path
    .csi/snapshots/NAME               the entry of the snapshot NAME of a claim's directory
    .csi/snapshots/NAME/reader-NAME   an empty directory for each read-only claim that mounts the snapshot

An entry is created before anything else, and removed after everything else. So a repeated call finds what a crash has left.

A snapshot goes when its entry is marked as deleted and has no readers. A reader adds itself before it looks for the mark, and a
deletion sets the mark before it looks for readers. So they need no lock, even in two controllers.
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
#: On an entry: the inode of the claim's directory, once that has its owner, data and quota. After a restore from a
#: backup, only MARK on that directory ties the two together, but a privileged pod can change it.
#: It is 0 for a claim that has become a reader of its snapshot.
MADE: Final = b"trusted.keelfs.made"
#: On the entry of a snapshot whose VolumeSnapshot is gone.
DELETED: Final = b"trusted.keelfs.deleted"
_READER: Final = "reader-"
_RECORD: Final = b"trusted.keelfs.record"


class CatalogRecord(BaseModel, frozen=True):
    """What was asked for. It never changes. Unknown fields are ignored, so a later release can add some."""

    name: str  # as the caller gave it
    source: str = ""  # an ID
    path: str = Field(min_length=1)  # of the data, below the directory of the class
    terms: str = ""  # a digest of the parameters that shape the directory
    skip_trash: bool = False  # deleting it bypasses the trash
    capacity: int = 0  # the quota that a snapshot's claim had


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
    """The snapshot that has the entry's data, if any."""
    directory, _, name = entry.path.rpartition(f"/{SNAPSHOTS}/")
    return await tree.snapshot(directory, name) if entry.is_in_snapshot else None


async def data_of(tree: ControllerTree, entry: CatalogEntry) -> int:
    """The inode of the entry's directory; 0 if its path leads to nothing, or to a directory that was not made for it."""
    if entry.is_in_snapshot:
        is_unfinished = entry.handle.kind is HandleKind.VOLUME and not await tree.xattr(entry.ino, MADE)
        found = None if is_unfinished else await snapshot_of(tree, entry)
        return found.root if found else 0
    ino = await tree.find(entry.path)
    if not ino:
        return 0
    is_own = await tree.xattr(entry.ino, MADE) == b"%d" % ino or await tree.xattr(ino, MARK) == entry.handle.name.encode()
    return ino if is_own else 0


async def size_of(tree: ControllerTree, entry: CatalogEntry, ino: int) -> int:
    """The bytes of the entry's data, which has this inode."""
    found = await snapshot_of(tree, entry)
    return found.size if found else (await tree.account(ino)).bytes_used


async def existing(tree: ControllerTree | None, handle: CsiHandle) -> tuple[CatalogEntry, int]:
    """An entry and the inode of its data. Raises CsiError (NOT_FOUND)."""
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
async def entered(tree: ControllerTree, handle: CsiHandle, record: CatalogRecord) -> AsyncIterator[CatalogEntry]:
    """The entry with this record, created if necessary. A caller does not repeat a refused call, so a refusal removes an
    unfinished entry. Raises CsiError (ALREADY_EXISTS) if the name has another record."""
    entry = await read(tree, handle)
    if entry is not None and entry.record != record:
        raise _taken(handle)
    try:
        yield entry or await _create(tree, handle, record)
    except ClientError as error:
        if code_of(error) is not StatusCode.UNAVAILABLE:
            await _undo(tree, handle, record)
        raise


async def add_reader(tree: ControllerTree, claim: CatalogEntry, snapshot: CsiHandle) -> None:
    """Keep the snapshot until the claim is erased. Raises CsiError (NOT_FOUND)."""
    entry, _ = await existing(tree, snapshot)
    await tree.directory(entry.ino, _READER + claim.handle.name, 0o700)
    await existing(tree, snapshot)  # a deletion may have missed this reader
    await tree.set_xattr(claim.ino, MADE, b"0")


async def erase(tree: ControllerTree, handle: CsiHandle) -> None:
    """Remove an entry and its data, in whatever state they are. A snapshot stays until its last reader is erased."""
    if (entry := await read(tree, handle)) is None:
        await _remove(tree, handle.entry)
        return
    if entry.origin is not None:
        await _remove_reader(tree, entry.origin, handle)
    elif entry.is_in_snapshot:
        await tree.set_xattr(entry.ino, DELETED, b"1", *GONE)  # another controller may be faster
        if await tree.first_names(entry.ino):
            return
        if found := await snapshot_of(tree, entry):
            await tree.delete_snapshot(found.number)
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


async def parents(tree: ControllerTree, path: str) -> int:
    """Create the directories of a path; returns the last. Raises CsiError if that would be inside a claim."""
    ino = tree.root
    await _require_no_claim(tree, ino, path)
    for name in tree.names(path):
        ino = await tree.directory(ino, name, 0o700 if name == CATALOG else 0o755)
        await _require_no_claim(tree, ino, path)
    return ino


async def _require_no_claim(tree: ControllerTree, ino: int, path: str) -> None:
    if await tree.xattr(ino, MARK):
        why = f"/{path} lies in the directory of another claim; give each class its own directory"
        raise CsiError(StatusCode.FAILED_PRECONDITION, why)


async def _create(tree: ControllerTree, handle: CsiHandle, record: CatalogRecord) -> CatalogEntry:
    await tree.set_xattr(await parents(tree, handle.entry), _RECORD, record.model_dump_json().encode(), once=True)
    entry = await read(tree, handle)  # another controller may have been faster
    if entry is None or entry.record != record:
        raise _taken(handle)
    return entry


async def _undo(tree: ControllerTree, handle: CsiHandle, record: CatalogRecord) -> None:
    entry = await read(tree, handle)
    if entry is None or (entry.record == record and not await data_of(tree, entry)):
        if entry is not None and entry.origin is not None:
            await _remove_reader(tree, entry.origin, handle)
        await _remove(tree, handle.entry)


def _taken(handle: CsiHandle) -> CsiError:
    return CsiError(StatusCode.ALREADY_EXISTS, f"{handle} exists with another source or other parameters; use another name")
