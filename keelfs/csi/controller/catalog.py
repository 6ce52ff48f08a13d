"""The controller's records, in `.csi` in the directory of a class. Only root can enter it, and no claim contains it.

    .csi/volumes/NAME           an entry: a directory with a Record as an extended attribute
    .csi/volumes/NAME/data      the claim's directory, until it is complete and moves to its path
    .csi/snapshots/NAME/data    a snapshot

An entry is created before anything else, and removed after everything else. So a repeated call finds what a crash has left.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from grpc import StatusCode
from pydantic import BaseModel, ValidationError

from keelfs.base.errors import ClientError
from keelfs.csi.controller.handles import CATALOG, Handle, HandleKind, joined
from keelfs.csi.serving import CsiError, code_of
from keelfs.metaserver.activity.claims import MARK

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from keelfs.csi.controller.tree import Tree

DATA: Final = "data"
#: On an entry: the inode of the claim's directory, once that has its owner, data and quota. After a restore from a
#: backup, only MARK on that directory ties the two together, but a privileged pod can change it.
MADE: Final = b"trusted.keelfs.made"
_RECORD: Final = b"trusted.keelfs.record"


class Record(BaseModel, frozen=True):
    """What was asked for. It never changes. Unknown fields are ignored, so a later release can add some."""

    name: str  # as the caller gave it
    source: str = ""  # an ID
    path: str = ""  # of a claim's directory, below the directory of the class
    terms: str = ""  # a digest of the parameters that shape the directory
    skip_trash: bool = False  # deleting it bypasses the trash


@dataclass(frozen=True, slots=True)
class CatalogEntry:
    handle: Handle
    ino: int
    record: Record

    @property
    def path(self) -> str:
        """Of the data."""
        if self.handle.kind is HandleKind.SNAPSHOT:
            return joined(self.handle.entry, DATA)
        return joined(self.handle.directory, self.record.path)


async def read(tree: Tree, handle: Handle) -> CatalogEntry | None:
    ino = await tree.find(handle.entry)
    text = await tree.xattr(ino, _RECORD) if ino else b""
    try:
        return CatalogEntry(handle, ino, Record.model_validate_json(text)) if text else None
    except ValidationError:
        raise CsiError(StatusCode.FAILED_PRECONDITION, f"the record of {handle} is damaged; remove {handle.entry}") from None


async def data_of(tree: Tree, entry: CatalogEntry) -> int:
    """The inode of the entry's directory; 0 if its path leads to nothing, or to a directory that was not made for it."""
    ino = await tree.find(entry.path)
    if not ino or entry.handle.kind is HandleKind.SNAPSHOT:
        return ino
    is_own = await tree.xattr(entry.ino, MADE) == b"%d" % ino or await tree.xattr(ino, MARK) == entry.handle.name.encode()
    return ino if is_own else 0


async def existing(tree: Tree | None, handle: Handle) -> tuple[CatalogEntry, int]:
    """An entry and the inode of its data. Raises CsiError (NOT_FOUND)."""
    entry = tree and await read(tree, handle)
    ino = await data_of(tree, entry) if tree and entry else 0
    if not entry or not ino:
        raise not_found(str(handle), handle.kind)
    return entry, ino


def not_found(text: str, kind: HandleKind) -> CsiError:
    return CsiError(
        StatusCode.NOT_FOUND, f"the {kind.name.lower()} {text[:128]!r} does not exist, or was not created by this driver"
    )


@contextlib.asynccontextmanager
async def entered(tree: Tree, handle: Handle, record: Record) -> AsyncIterator[CatalogEntry]:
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


async def erase(tree: Tree, handle: Handle) -> None:
    """Remove an entry and its data, in whatever state they are."""
    entry = await read(tree, handle)
    skip_trash = entry is None or entry.record.skip_trash
    if entry is not None and handle.kind is HandleKind.VOLUME and (data := await data_of(tree, entry)):
        await tree.remove(entry.path, data, skip_trash=skip_trash)
    if ino := await tree.find(handle.entry):
        await tree.remove(handle.entry, ino, skip_trash=skip_trash)


async def parents(tree: Tree, path: str) -> int:
    """Create the directories of a path; returns the last. Raises CsiError if that would be inside a claim."""
    ino = tree.root
    await _require_no_claim(tree, ino, path)
    for name in tree.names(path):
        ino = await tree.directory(ino, name, 0o700 if name == CATALOG else 0o755)
        await _require_no_claim(tree, ino, path)
    return ino


async def _require_no_claim(tree: Tree, ino: int, path: str) -> None:
    if await tree.xattr(ino, MARK):
        why = f"/{path} lies in the directory of another claim; give each class its own directory"
        raise CsiError(StatusCode.FAILED_PRECONDITION, why)


async def _create(tree: Tree, handle: Handle, record: Record) -> CatalogEntry:
    await tree.set_xattr(await parents(tree, handle.entry), _RECORD, record.model_dump_json().encode(), once=True)
    entry = await read(tree, handle)  # another controller may have been faster
    if entry is None or entry.record != record:
        raise _taken(handle)
    return entry


async def _undo(tree: Tree, handle: Handle, record: Record) -> None:
    entry = await read(tree, handle)
    is_unfinished = entry is None or (entry.record == record and not await data_of(tree, entry))
    if is_unfinished and (ino := await tree.find(handle.entry)):
        await tree.remove(handle.entry, ino, skip_trash=True)


def _taken(handle: Handle) -> CsiError:
    return CsiError(StatusCode.ALREADY_EXISTS, f"{handle} exists with another source or other parameters; use another name")
