"""Decides whether a late change would overwrite another mount's work (invariant L4).

An inode is overtaken if another mount has changed it in any way since the late change was made. That alone is no conflict.
The change conflicts only if it replaces what the other mount has changed:

    contents, size, times of a file     the contents are newer than `Request.seen`, or the file was removed. Appends merge
    mode, owner, flags, an attribute    the value is no longer `Request.before`
    a name that is moved or removed     it leads to an inode that is not in `Request.found`
    a file that loses its name          as for its contents

A request with `seen` but without `at_ns` commits data that was written before its session expired. Its file always counts as
overtaken.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from keelfs.core import footprint, reads
from keelfs.core.entry import RENAME_EXCHANGE, Result, SetAttrValid
from keelfs.core.model import Inode
from keelfs.core.txn import ReadTxn
from keelfs.protos import meta_pb2

#: The last late change is remembered for at least this many inodes. Forgetting one can only set a change aside needlessly.
REMEMBERED: Final = 16_384
#: If a change that the mount had not seen looks this much older than the mount's own, the leader's clock was set back.
#: The mount's own unanswered changes are younger: a pack waits for 10 s at most, and a lease lapses.
_SET_BACK_NS: Final = 30 * 10**9
_CONTENTS: Final = int(SetAttrValid.SIZE | SetAttrValid.MTIME | SetAttrValid.MTIME_NOW)


class _Last(NamedTuple):
    """An inode after a late change of `session`. `data_version`: of the session's last change of the contents."""

    session: int
    version: int
    ctime_ns: int
    data_version: int


class Conflicts:
    """For one leadership. It remembers late changes, so that it can tell a session's own from those of others."""

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        self._young: dict[int, _Last] = {}
        self._old: dict[int, _Last] = {}

    def applied(self, session: int, result: Result) -> None:
        """Note a late change."""
        for inode in filter(None, (result.inode, result.other, result.parent, result.parent2, *result.parents)):
            is_written = inode is result.inode and inode.data_version == inode.version
            written = inode.data_version if is_written else self._written(session, inode.ino)
            self._young[inode.ino] = _Last(session, inode.version, inode.ctime_ns, written)
        for file in result.files:
            self._young[file.ino] = _Last(session, file.version, file.ctime_ns, file.data_version)
        if len(self._young) >= REMEMBERED:
            self._old, self._young = self._young, {}

    def of(self, session: int, request: meta_pb2.Request, kind: str, overtaken: set[int]) -> str:
        """What the change would overwrite; empty if nothing. Adds to `overtaken`: a late change sets the ctime back."""
        txn, message = self._txn, getattr(request, kind)
        entries = [one.ino for one in footprint.entries(txn, kind, message)]
        named = footprint.inodes(kind, message)
        for inode in footprint.find_all(txn, [*named, *entries, *footprint.parents(kind, message)]):
            if self._is_overtaken(session, request, inode):
                overtaken.add(inode.ino)
            if inode.ino not in overtaken:
                continue
            if inode.ino in entries and (why := self._of_name(session, request, kind, inode)):
                return why
            if inode.ino in named and (why := self._of_inode(session, request, kind, inode)):
                return why
        return ""

    def _last(self, ino: int) -> _Last | None:
        return self._young.get(ino) or self._old.get(ino)

    def _written(self, session: int, ino: int) -> int:
        last = self._last(ino)
        return last.data_version if last is not None and last.session == session else 0

    def _is_overtaken(self, session: int, request: meta_pb2.Request, inode: Inode) -> bool:
        last = self._last(inode.ino)
        if last is not None and last.session != session and inode.version > request.seen:
            return True  # by a late change, whatever its time
        is_own = last is not None and last[:3] == (session, inode.version, inode.ctime_ns)
        was_set_back = inode.version > request.seen and inode.ctime_ns < request.at_ns - _SET_BACK_NS
        return not request.at_ns or ((inode.ctime_ns > request.at_ns or was_set_back) and not is_own)

    def _is_rewritten(self, session: int, request: meta_pb2.Request, inode: Inode) -> bool:
        return inode.is_reg and inode.data_version > request.seen and inode.data_version != self._written(session, inode.ino)

    def _of_name(self, session: int, request: meta_pb2.Request, kind: str, inode: Inode) -> str:
        found = request.found[:2]
        if inode.ino not in found:
            return "another mount has given the name to another file"
        only_moves = kind == "rename" and (inode.ino == found[0] or request.rename.flags & RENAME_EXCHANGE)
        return "" if only_moves or not self._is_rewritten(session, request, inode) else "another mount has written the file"

    def _of_inode(self, session: int, request: meta_pb2.Request, kind: str, inode: Inode) -> str:
        message = getattr(request, kind)
        if not inode.is_dir and reads.is_removed(self._txn, inode):
            return "another mount has removed or replaced the file"
        if _needs_contents(request, kind, message) and self._is_rewritten(session, request, inode):
            return "another mount has written the file"
        if footprint.replaced(self._txn, kind, message) != request.before:
            return "another mount has changed the same attribute"
        return ""


def _needs_contents(request: meta_pb2.Request, kind: str, message: Any) -> bool:
    if kind == "commit_slices":
        return not message.append or request.seen <= footprint.NOTHING_SEEN
    return kind == "fallocate" or (kind == "setattr" and bool(message.valid & _CONTENTS))
