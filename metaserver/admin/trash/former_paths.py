"""Finds the paths that removed files had, as far as a user may know them."""

from __future__ import annotations

from typing import Final

from keelfs.base.bounded import BoundedMap
from keelfs.base.paced import paced
from keelfs.core import keys
from keelfs.core.access.grant import components
from keelfs.core.footprint import find
from keelfs.core.inode.inode_flags import TRASH, TRASHED
from keelfs.core.model import DEPTH_MAX, DIRECTORY_TYPE, Inode
from keelfs.core.space import budgets
from keelfs.core.tree import directory, trash
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.access.trash_rights import TrashRights
from keelfs.metaserver.admin.trash.scanning import listed
from keelfs.protocol.wire import PATH_BYTES_MAX

#: Stands for the path of a directory that is gone for good, that the user may not know, or that no request could name.
UNKNOWN: Final = b"?"
#: The names of directories by inode number. They outlast a call, and are checked before each use.
type KnownNames = BoundedMap[int, bytes]
NAMES_MAX: Final = 50_000
_OVERHEAD_BYTES: Final = 100  # of each remembered directory


def label_of(txn: ReadTxn, inode: Inode) -> bytes | None:
    """Return an inode's name in the trash, or None if it is not an entry of the trash."""
    removal = budgets.find(txn, inode.ino) if inode.flags & TRASHED else None
    return None if removal is None else trash.label_at(txn, inode, removal)


def origin_of(txn: ReadTxn, ino: int, label: bytes) -> tuple[int, bytes]:
    """Return the former directory and name of an entry of the trash."""
    return trash.origin_of(label, txn.get(keys.xattr(ino, trash.FULL_NAME)))


def is_deleted(txn: ReadTxn, ino: int) -> bool:
    """Whether a directory is deleted, or in a tree that is being deleted."""
    for ancestor in trash.walk_up(txn, ino):
        if ancestor is None or ancestor.flags & TRASHED:
            return ancestor is None
    return False


def joined(path: bytes, name: bytes) -> bytes:
    return path + b"/" + name if path else name


def is_within(path: bytes, top: bytes) -> bool:
    return not top or (path + b"/").startswith(top + b"/")


class FormerPaths:
    """The paths of live and removed directories, for one call. `named` is a path that the user has given, and so knows."""

    def __init__(self, txn: ReadTxn, rights: TrashRights, names: KnownNames, named: bytes = b"") -> None:
        self._txn = txn
        self._rights = rights
        self._names = names
        self._named = named
        self._paths: dict[int, bytes | None] = {rights.top.ino: b"/".join(components(rights.top_path))}
        self._cookies: dict[int, int] = {}  # how far each directory has been listed
        self.homeless: set[int] = set()  # the directories whose paths begin with UNKNOWN
        self.size = 0  # about how many bytes it holds

    async def of(self, ino: int) -> bytes | None:
        """Return a directory's path without a leading slash, or None if it is unknown."""
        way: list[tuple[Inode, int]] = []
        start = ino
        while ino not in self._paths:
            self._paths[ino] = None  # the names in a forged dump may form a cycle
            self.size += _OVERHEAD_BYTES
            if (inode := find(self._txn, ino)) is not None and not inode.flags & TRASH and len(way) <= DEPTH_MAX:
                way.append((inode, ino := trash.former_parent(self._txn, inode)))
        async for inode, parent in paced(reversed(way)):
            above = self._paths[parent]
            if parent in self.homeless or (above is None and self._is_homeless(inode, parent)):
                self.homeless.add(inode.ino)
                above = above if parent in self.homeless else UNKNOWN
            if above is None or (name := await self._name_of(inode)) is None:
                continue
            if len(path := joined(above, name)) > PATH_BYTES_MAX:
                continue
            if is_within(self._named, path) or self._may_know(inode, parent):
                self._paths[inode.ino] = path
                self.size += len(path)
        return self._paths[start]

    def _is_homeless(self, inode: Inode, parent: int) -> bool:
        return bool(inode.flags & TRASHED) and is_deleted(self._txn, parent) and self._rights.shows(inode)

    def _may_know(self, inode: Inode, parent: int) -> bool:
        rights = self._rights
        if not rights.cred.uid or (inode.flags & TRASHED and rights.shows(inode)):
            return True
        holder = find(self._txn, parent)
        return holder is not None and rights.may_list(holder) and (not inode.flags & TRASHED or rights.has_same_way(inode))

    async def _name_of(self, stale: Inode) -> bytes | None:
        """Return a directory's present name or, for an entry of the trash, its former one."""
        txn, ino = self._txn, stale.ino
        if (inode := find(txn, ino)) is None or inode.parent != stale.parent:
            return None
        if (label := label_of(txn, inode)) is not None:
            return origin_of(txn, ino, label)[1]
        guess = self._names.get(ino)
        if guess is not None and (entry := directory.find(txn, inode.parent, guess)) is not None and entry.ino == ino:
            return guess
        # Continue the parent's listing, so that its subdirectories together cost one pass. Names that were passed are cached.
        for after in dict.fromkeys((self._cookies.get(inode.parent, 0), 0)):
            async for cookie, child, kind, name in paced(listed(txn, inode.parent, after)):
                if kind == DIRECTORY_TYPE:
                    self._names.put(child, name)
                if child == ino:
                    self._cookies[inode.parent] = cookie
                    return name
        return None
