"""Tells a mount when a move changes the limits of a place that it knows.

A mount remembers which limits apply in a directory, and does not ask again for each write (client/files/quota_reservation.py).
So the leader records the *places* that each session knows, until it tells that session to forget them all. A session thus
hears only of moves that concern it, and at most once for each time that it has asked or made a directory.

A session knows
 - the directories of a file for which it has asked to reserve quota;
 - the directories that it has made, because it gives them the limits of their parents without asking;
 - all directories above those;
 - a file for which it has asked, if that has no name or several, so that no single directory decides its limits.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from keelfs.core import entry as ops
from keelfs.core import footprint
from keelfs.core.entry import Item, Result
from keelfs.core.errors import CorruptState
from keelfs.core.inode import ancestors
from keelfs.core.inode.inode_flags import TRASH
from keelfs.core.model import Inode
from keelfs.core.space import quotas, unnamed
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.replica.observers import Handlers

#: A session that knows this many places is told to forget them, before it gets another.
PLACES_MAX: Final = 4096


class KnownPlaces:
    """The places of one leadership. `announce` tells a session to ask again, and `is_limited` is asked about volumes."""

    def __init__(
        self, txn: ReadTxn, clock_ns: Callable[[], int], is_limited: Callable[[int], bool], announce: Callable[[int], None]
    ) -> None:
        self._txn = txn
        self._clock_ns = clock_ns
        self._is_limited = is_limited
        self._announce = announce
        self._by_session: dict[int, set[int]] = {}
        self._sessions: dict[int, set[int]] = {}  # by place
        self._file_limits: dict[int, frozenset[bytes]] = {}  # for the places that are files: their limited accounts

    def asked(self, session: int, inode: Inode, accounts: Iterable[bytes]) -> None:
        """Record that a session is told which accounts limit a file. Raises CorruptState."""
        if not self._is_limited(inode.volume):
            return
        self._add(session, ancestors.parents_of(self._txn, inode))
        if ancestors.has_links(inode) or unnamed.is_removed(inode):
            self._put(session, inode.ino)
            self._file_limits[inode.ino] = frozenset(accounts)

    def outdate(self, session: int) -> None:
        """Make a session give up its unused quota, and ask again which limits apply to its files."""
        self.drop_session(session)
        self._announce(session)

    def drop_session(self, session: int) -> None:
        for place in self._by_session.pop(session, ()):
            self._sessions[place].remove(session)
            if not self._sessions[place]:
                del self._sessions[place]
                self._file_limits.pop(place, None)

    # --- applied entries ---

    @property
    def handlers(self) -> Handlers:
        moving = dict.fromkeys((ops.Rename, ops.RemoveTree, ops.Link), self._on_moved)
        return {**moving, ops.MkDir: self._on_made, ops.CountRemoved: self._on_counted}

    def _on_made(self, item: Item, result: Result) -> None:
        inode = result.inode
        if item.session and inode is not None and self._is_limited(inode.volume):
            try:
                self._add(item.session, (inode.parent,))
            except CorruptState:  # the same entry may have deleted the parent
                self.outdate(item.session)
            else:
                self._put(item.session, inode.ino)

    def _on_moved(self, _: Item, result: Result) -> None:
        for inode, source in ((result.inode, result.parent), (result.other, result.parent2)):
            if inode is not None and inode.ino in self._sessions and source is not None:
                self._follow(inode, source)

    def _on_counted(self, item: Item, _: Result) -> None:
        """Follow a removed file. Its limits change only now, some time after its directory has moved."""
        assert isinstance(item.op, ops.CountRemoved)
        if item.op.ino in self._sessions:
            try:
                inode = footprint.find(self._txn, item.op.ino)
            except CorruptState:  # the file's next write reports the damage
                return
            if inode is not None:
                self._follow(inode, None)

    # --- internals ---

    def _follow(self, inode: Inode, source: Inode | None) -> None:
        """Outdate the sessions that know an inode if its limits have changed. Otherwise they now know its new ancestors."""
        sessions = sorted(self._sessions[inode.ino])
        if not self._is_limited(inode.volume) or (inode.is_dir and source is not None and source.ino == inode.parent):
            return
        try:
            if self._has_same_limits(inode, source):
                for session in sessions:
                    self._add(session, ancestors.parents_of(self._txn, inode))
                return
        except CorruptState:  # the same entry may have deleted one of the directories
            pass
        for session in sessions:
            self.outdate(session)

    def _has_same_limits(self, inode: Inode, source: Inode | None) -> bool:
        if source is None or not inode.is_dir:
            return self._file_limits.get(inode.ino) == quotas.byte_limits(self._txn, inode, self._clock_ns()).keys()
        # What a session knows about a directory in the trash may date from before its removal.
        return not source.flags & TRASH and self._limits_in(source.ino) == self._limits_in(inode.parent)

    def _limits_in(self, directory: int) -> list[int]:
        above = quotas.limits_above(self._txn, (directory,))
        return [ino for ino, account in above if (limits := account.limits) is not None and (limits.bytes or limits.soft_bytes)]

    def _add(self, session: int, directories: Iterable[int]) -> None:
        """Record directories and their ancestors. Raises CorruptState."""
        if len(self._by_session.get(session, ())) >= PLACES_MAX:
            self.outdate(session)
        known = self._by_session.get(session, ())

        def parent_of(directory: int) -> int:
            return 0 if directory in known else quotas.of_directory(self._txn, directory).parent

        for place in [place for _, chain in ancestors.climb(directories, parent_of) for place in chain]:
            self._put(session, place)

    def _put(self, session: int, place: int) -> None:
        self._by_session.setdefault(session, set()).add(place)
        self._sessions.setdefault(place, set()).add(session)
