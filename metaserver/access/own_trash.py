"""The trash entries that a mount grant may list and restore.

An entry qualifies if its former parent directory is inside the grant. If that directory is in the trash too, its former
location counts. If the grant lists users, one of them must own the entry.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from keelfs.core import keys
from keelfs.core.errors import CorruptState
from keelfs.core.footprint import find
from keelfs.core.inode.inode_flags import TRASHED
from keelfs.core.inode.permission import EXEC
from keelfs.core.model import DEPTH_MAX, Inode
from keelfs.core.snapshots.namespace import is_live
from keelfs.core.space import budgets
from keelfs.core.tree import trash
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.access.subtree import Subtree
from keelfs.protocol import wire
from keelfs.protos import meta_pb2

#: A page ends after this many entries and directories have been read, including those of other grants. That takes about 10 ms.
PAGE: Final = 500
#: An entry that was more levels than this below the grant's directory counts as outside.
_LEVELS_MAX: Final = DEPTH_MAX + 1


class OwnTrash:
    """The trash entries that belong to a grant. An instance is valid only until the state changes.

    A `subtree` of None stands for the whole volume. `steps` counts the directories that were read. What was
    removed before the log index `since` counts as outside.
    """

    def __init__(self, txn: ReadTxn, subtree: Subtree | None, since: int = 0) -> None:
        self._since = since
        self._txn = txn
        self._subtree = subtree
        self._inside: dict[int, bool] = {}
        self.steps = 0

    def contains(self, inode: Inode) -> bool:
        """Whether the inode is a trash entry that belongs to the grant."""
        subtree = self._subtree
        if subtree is None or not inode.flags & TRASHED:
            return bool(inode.flags & TRASHED)
        return inode.volume == subtree.volume and subtree.owns(inode) and self._was_inside(subtree, self._former_parent(inode))

    def holds(self, file: Inode) -> bool:
        """Whether a file was removed from inside the grant, alone or with its tree, whoever owns it."""
        subtree = self._subtree
        assert subtree is not None
        if file.volume != subtree.volume or not is_live(file.ino):
            return False
        return self._was_inside(subtree, self._former_parent(file))

    def _was_inside(self, subtree: Subtree, ino: int) -> bool:
        visited: list[int] = []
        while (inside := self._inside.get(ino)) is None:
            visited.append(ino)
            inode = find(self._txn, ino)
            if inode is None or len(visited) > _LEVELS_MAX or not subtree.permits(inode, EXEC):
                self._inside[ino] = False
            elif ino == subtree.top:
                self._inside[ino] = True
            else:
                ino = self._former_parent(inode)
        self.steps += len(visited)
        self._inside |= dict.fromkeys(visited, inside)
        return inside

    def _former_parent(self, inode: Inode) -> int:
        if not inode.flags & TRASHED:
            return inode.parent
        return trash.origin_of(self._label(inode), None)[0] if inode.version >= self._since else 0

    def _label(self, inode: Inode) -> bytes:
        removal = budgets.find(self._txn, inode.ino)
        if removal is None:
            raise CorruptState(f"inode {inode.ino} is in the trash, and has no record of its removal")
        return trash.label_at(self._txn, inode, removal)

    def page(self, volume: int, after: int, uid: int, response: meta_pb2.Response) -> None:
        """Fill in one page of a ListRemoved response with the entries that `uid` owns, or with all entries if it is 0."""
        txn = self._txn
        response.eof = True
        for count, (turn, ino) in enumerate(islice(budgets.oldest(txn, keys.ledger(volume), after), PAGE), 1):
            inode = find(txn, ino)
            if inode is not None and uid in (0, inode.uid) and self.contains(inode):
                label = self._label(inode)
                parent, name = trash.origin_of(label, txn.get(keys.xattr(ino, trash.FULL_NAME)))
                response.removed_entries.add(entry=label, parent=parent, name=name, attr=wire.encode_attr(inode))
            if count + self.steps >= PAGE:
                response.eof, response.next_after = False, turn
                return
