"""Checks the list of open files that a client sends when it resumes its session.

An open file stays usable outside the grant's subtree, so a false entry would let a client escape its grant. The leader that
handled the open checks the entry against its own table. A new leader accepts any file that the client could have opened: one
that is inside the subtree, or was removed from it during the session. So a file that was renamed out of the subtree while it
was open becomes inaccessible after a failover.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from itertools import islice
from typing import Final

from keelfs.core import codec, footprint, keys, reads
from keelfs.core.entry import Create, Op
from keelfs.core.errors import CorruptState
from keelfs.core.inode.inode_flags import TRASH
from keelfs.core.inode.permission import EXEC
from keelfs.core.model import DIRECTORY_TYPE, Inode
from keelfs.core.space import budgets
from keelfs.core.tree import directory, inode_creation, orphan_mark, trash
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.access.guard import Guard
from keelfs.metaserver.access.subtree import Subtree
from keelfs.metaserver.session.sessions import LiveSession
from keelfs.metaserver.session.turns import Share

_STEP: Final = 1024  # records between two pauses: a few milliseconds
_LEVELS_MAX: Final = 64  # how many removed directories above a removed file are followed


async def valid_open_inodes(
    txn: ReadTxn, session: LiveSession, guard: Guard | None, listed: Sequence[int], share: Share
) -> set[int]:
    """Return the listed inodes that the session may legitimately have open. Yields to other clients at intervals."""
    checker = _ListedFiles(guard, session, set(listed)) if guard is not None else None
    valid_inos = set()
    async for ino in share.paced(listed):
        with contextlib.suppress(CorruptState):  # a damaged volume is read-only anyway
            inode = footprint.find(txn, ino)
            if inode is None:
                # The file may exist only in the mount's journal so far. Applying its CreateFile will not mark it as open, so it
                # must be recorded as open now.
                if inode_creation.is_allocated(txn, session.id, ino):
                    valid_inos.add(ino)
            elif inode.volume == session.volume and (checker is None or await checker.is_valid(inode)):
                valid_inos.add(ino)
    return valid_inos


def may_reopen(txn: ReadTxn, session: LiveSession, op: Op, ino: int) -> bool:
    """Whether a create that was resent, or sent under an earlier grant, may open its file.

    The file may have left the grant's subtree since it was created.
    """
    try:
        inode = footprint.find(txn, ino)
        if inode is None or session.permit is None:
            return False
        subtree = session.permit.subtree
        if subtree.contains(inode):
            return True
        if not inode.nlink:
            return _was_orphaned_inside(txn, subtree, inode)
        if not isinstance(op, Create) or not subtree.may_enter(op.parent) or not reads.is_removed(txn, inode):
            return False
        return directory.find(txn, inode.parent, trash.label_of(op.parent, ino, op.name)) is not None
    except CorruptState:  # the caller is an observer, which must not fail
        return False


def _was_orphaned_inside(txn: ReadTxn, subtree: Subtree, inode: Inode) -> bool:
    above = orphan_mark.decode(txn.get(keys.orphan(inode.ino)) or b"").above
    if subtree.top not in above:  # it may have been evicted from the trash with its directory
        removal = budgets.find(txn, inode.ino)
        return removal is not None and keys.tree(subtree.top) in removal.accounts and subtree.owns(inode)
    inside = footprint.find_all(txn, list(above[: above.index(subtree.top) + 1]))
    return all(subtree.permits(ancestor, EXEC) for ancestor in inside)


class _ListedFiles:
    """Checks the files that one attach lists."""

    def __init__(self, guard: Guard, session: LiveSession, listed: set[int]) -> None:
        self._guard = guard
        self._session = session
        self._txn = guard.txn
        self._subtree = guard.subtree
        self._candidates = listed
        self._scanned: set[int] = set()  # the trash directories whose origins were read
        self._origins: dict[int, int] = {}  # inode in a scanned trash directory -> its former directory

    async def is_valid(self, inode: Inode) -> bool:
        if self._subtree.contains(inode):
            return True
        is_open = self._guard.sees(inode)
        # Check where the file came from if this leader does not know the session's open files, or if the granted directory has
        # changed. In the latter case, a file that was opened under a read-only grant could otherwise become writable under the
        # new grant.
        if self._session.is_unlisted or (is_open and self._session.changed_subtree):
            return await self._was_inside(inode)
        return is_open

    async def _was_inside(self, inode: Inode) -> bool:
        if inode.is_dir or self._guard.txn.is_read_only(inode.ino):
            return False
        if inode.nlink:
            return await self._was_trashed_from_inside(inode)
        return inode.version >= self._session.opened_index and _was_orphaned_inside(self._txn, self._subtree, inode)

    async def _was_trashed_from_inside(self, inode: Inode) -> bool:
        for _ in range(_LEVELS_MAX):
            parent = footprint.find(self._txn, inode.parent)
            if parent is not None and parent.flags & TRASH:
                if inode.version < self._session.opened_index:
                    return False
                await self._read_origins(parent.ino)
                parent = footprint.find(self._txn, self._origins.get(inode.ino, 0))
            if parent is None or not self._subtree.permits(parent, EXEC):
                return False
            if self._subtree.may_enter(parent.ino):
                return True
            inode = parent
        return False

    async def _read_origins(self, trash_directory: int) -> None:
        """Record the former directory of each entry in a trash directory, unless that trash directory was already scanned.

        The former directory is stored only in the entry's name.
        """
        if trash_directory in self._scanned:
            return
        self._scanned.add(trash_directory)
        after = b""
        while page := list(islice(self._txn.scan(keys.listings(trash_directory), after), _STEP)):
            for ino, kind, label in [codec.decode_listing(value) for _, value in page]:
                if kind == DIRECTORY_TYPE or ino in self._candidates:
                    with contextlib.suppress(ValueError):  # the name is damaged
                        self._origins[ino] = trash.origin_of(label, None)[0]
            after = page[-1][0]
            await asyncio.sleep(0)
