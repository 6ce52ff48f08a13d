"""The part of a volume that a mount grant shows, and the permissions that its users have there.

Inode numbers are easy to guess. So an inode counts as inside only if the grant's users could reach it by name: it is below the
grant's directory, and they may search every directory on the way (invariant A2).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from metaserver.core.entry import Cred
from metaserver.core.errors import CorruptState
from metaserver.core.inode.permission import EXEC, allowed
from metaserver.core.tree import directory
from metaserver.lease.footprint import find

if TYPE_CHECKING:
    from collections.abc import Callable

    from metaserver.core.access.grant import Grant
    from metaserver.core.model import Inode
    from metaserver.core.txn import ReadTxn

_REMEMBERED_MAX: Final = 2048


class Subtree:
    """`top` is the grant's directory. `generation` must return a new number after any directory of the volume was moved,
    removed or given other permissions. Without it, the object is valid for one state only."""

    def __init__(self, txn: ReadTxn, grant: Grant, top: Inode, generation: Callable[[], int] = int) -> None:
        self._txn = txn
        self.top: Final = top.ino
        self.volume: Final = top.volume
        self._users = {} if 0 in grant.users else {uid: Cred(uid, grant.groups[0], grant.groups) for uid in grant.users}
        #: Nothing in the volume is hidden.
        self.is_whole: Final = not grant.path and not self._users
        self._generation = generation
        self._remembered_at = generation()
        self._remembered: set[int] = set()  # directories for which `may_enter` is true

    def contains(self, inode: Inode) -> bool:
        """Whether the grant's users can reach the inode by one of its names."""
        if inode.volume != self.volume:
            return False
        return self.is_whole or inode.ino == self.top or any(map(self.may_enter, directory.parents_of(self._txn, inode)))

    def may_enter(self, ino: int) -> bool:
        """Whether this is a directory inside, in which the grant's users can look up names."""
        remembered = self._remembered
        if (generation := self._generation()) != self._remembered_at or len(remembered) >= _REMEMBERED_MAX:
            self._remembered_at = generation
            remembered.clear()
        if ino not in remembered and self._leads_to_top(ino):
            remembered.add(ino)
        return ino in remembered

    def _leads_to_top(self, ino: int) -> bool:
        passed = set()
        while ino not in self._remembered:
            inode = find(self._txn, ino)
            if inode is None or not inode.is_dir or not self.permits(inode, EXEC):
                return False
            if ino == self.top:
                break
            if ino in passed:
                raise CorruptState(f"directory {ino} is its own ancestor")
            passed.add(ino)
            ino = inode.parent
        return True

    def permits(self, inode: Inode, mask: int) -> bool:
        """Whether one of the grant's users has these permissions. As in NFS, an owner has all: it could change the mode, and
        may hold a descriptor from before a change."""
        return self.owns(inode) or any(allowed(self._txn, inode, mask, cred) for cred in self._users.values())

    def owns(self, inode: Inode) -> bool:
        """Whether the grant may act as the inode's owner, or as root."""
        return not self._users or inode.uid in self._users
