"""Decides whether a late change would overwrite another mount's work (invariant L4). It compares versions, never times.

A change conflicts only if it replaces what another mount has changed:

    contents, size, times of a file     another mount has written the file, or it was removed. Appends merge
    mode, owner, flags, an attribute    the value is no longer `Request.before`
    a name that is moved or removed     it leads to an inode that is not in `Request.found`, or a rename's names were swapped
    a file that loses its name          as for its contents

The core also refuses a plain user's change of an inode that has another owner by now (`OwnerCheck`).

Another mount has written a file if its contents are newer than all of these versions:

    `Request.seen`                      what the mount knew when it made the change
    `Acked.leased_until`                the session's last change that arrived while its leases held; only for a journal
    `Conflicts._own`                    the session's last late change of the contents

The last two may be the versions of whole log entries, so no other session's change follows a late session's in its entry
(replica/writes.py). A request with `seen` but without `at_ns` commits data that was written before its session expired.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from keelfs.base.bounded import Recent
from keelfs.core import footprint, reads
from keelfs.core.entry import RENAME_EXCHANGE, Result
from keelfs.core.model import Inode
from keelfs.core.txn import ReadTxn
from keelfs.protos import meta_pb2

#: The last late change is remembered for this many files. Forgetting one can only refuse a change needlessly.
REMEMBERED: Final = 32_768


def _is_swapped(request: meta_pb2.Request, named: list[int]) -> bool:
    """Whether a rename would replace the file that it means to move. `named`: the inodes that its names lead to now.

    Otherwise the order of `found` does not count, because the state may still lack the session's own earlier renames."""
    found = request.found[:2]
    return named != found and named[::-1] == found and not request.rename.flags & RENAME_EXCHANGE


class Conflicts:
    """Finds conflicts during one leadership. It remembers late changes, to tell a session's own from those of others."""

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        self._own: Recent[tuple[int, int], int] = Recent(REMEMBERED)  # by session and inode

    def applied(self, session: int, files: Iterable[int], result: Result) -> None:
        """Note a late change, after which these files have no writes that the session does not know."""
        if result.inode is not None:
            for ino in files:
                self._own.put((session, ino), max(result.inode.version, self._own.get((session, ino)) or 0))

    def of(self, session: int, request: meta_pb2.Request, kind: str) -> str:
        """What the change would overwrite; empty if nothing."""
        txn, message = self._txn, getattr(request, kind)
        if kind == "run":
            return next(filter(None, (self.of(session, step, one) for one, step in footprint.steps(message))), "")
        named: list[int] = [one.ino for one in footprint.entries(txn, kind, message)]
        if _is_swapped(request, named):
            return "another mount has swapped the two names"
        for inode in footprint.find_all(txn, named):
            if why := self._of_name(session, request, kind, inode):
                return why
        for inode in footprint.find_all(txn, footprint.inodes(kind, message)):
            if why := self._of_inode(session, request, kind, inode):
                return why
        return ""

    def victims(self, request: meta_pb2.Request, kind: str) -> list[tuple[meta_pb2.Request, Inode]]:
        """The files that a change means to remove or replace, each with its request or step. They may be anywhere."""
        changes = footprint.steps(request.run) if kind == "run" else [(kind, request)]
        meant = [(change, footprint.victim(change, one)) for one, change in changes]
        return [(change, file) for change, ino in meant if ino and (file := footprint.find(self._txn, ino)) is not None]

    def is_rewritten(self, session: int, request: meta_pb2.Request, inode: Inode) -> bool:
        """Whether another mount has written the file."""
        leased_until = reads.leased_until(self._txn, session) if request.at_ns else 0
        return inode.is_reg and inode.data_version > max(request.seen, leased_until, self._own.get((session, inode.ino)) or 0)

    def _of_name(self, session: int, request: meta_pb2.Request, kind: str, inode: Inode) -> str:
        found = request.found[:2]
        if inode.ino not in found:
            return "another mount has given the name to another file"
        only_moves = kind == "rename" and (inode.ino == found[0] or request.rename.flags & RENAME_EXCHANGE)
        return "" if only_moves or not self.is_rewritten(session, request, inode) else "another mount has written the file"

    def _of_inode(self, session: int, request: meta_pb2.Request, kind: str, inode: Inode) -> str:
        message = getattr(request, kind)
        if not inode.is_dir and reads.is_removed(self._txn, inode):
            return "another mount has removed or replaced the file"
        needs_contents = footprint.overwrites(kind, message) or request.seen == footprint.NOTHING_SEEN
        if needs_contents and self.is_rewritten(session, request, inode):
            return "another mount has written the file"
        if footprint.replaced(self._txn, kind, message) != request.before:
            return "another mount has changed the same attribute"
        return ""
