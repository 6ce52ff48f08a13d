"""Directories that one mount holds exclusively, so that it may answer its programs itself and send the changes behind.

A session gets a lease with the directory that it makes. It covers the directory and all that the session creates below it. The
invariant is:

    no other session has been sent a leased directory, or anything below it, since the session made it

So the leader looks at the requests of other sessions that name a leased directory, or anything below one: a program may know an
inode's number from the holder's mount. They wait while the lease is recalled: the holder sends what it has changed, waits for
the answers, and returns the lease. A holder that does not do so within `LEASE_S` loses it. Its late changes are applied as if
they were made then, and may fail.

The leader keeps the table in memory. A new leader does not know what mounts held and have not sent yet. So requests wait until
the volume's sessions are back and have reported, but no longer than `GRACE_S`.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

import structlog

from metaserver.core import entry as ops
from metaserver.core import reads
from metaserver.core.errors import FsError
from metaserver.core.tree import directory
from metaserver.session.acknowledgements import LEASE_S
from protos import meta_pb2
from raft.answers import settle

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from metaserver.core.entry import Item, Result
    from metaserver.core.model import Inode, Session
    from metaserver.core.txn import ReadTxn
    from metaserver.replica.observers import Handlers
    from metaserver.session.sessions import Sessions

HELD_MAX: Final = 10_000  # by one session
GRACE_S: Final = 1.0

#: Every lease of the volume is recalled: the operation may reach any directory.
ALL: Final = ("resolve", "clone", "repack")
_NUMBERS: Final = ("parent", "parent2", "ino", "ino2")
#: The names by which a request may reach a leased directory: the fields of a directory's number and of a name in it.
_NAMES: Final = {
    "lookup": (("parent", "name"),),
    "rmdir": (("parent", "name"),),
    "rename": (("parent", "name"), ("parent2", "name2")),
}

#: What a mount does to store the data of closed files.
_REPORTED: Final = frozenset(("commit_slices", "lease_ids", "reserve_room", "return_room"))

#: A session and the directory that it holds; 0 for its report that everything it has changed is applied.
_Key = tuple[int, int]

_log = structlog.get_logger(__name__)


class _Lease(NamedTuple):
    session: int
    volume: int


class Holder(NamedTuple):
    """The mount that holds a directory, by its client's name."""

    directory: int
    client: str


class SlowRecall(NamedTuple):
    """How long a mount took to return a directory."""

    seconds: float
    client: str


class _Recall:
    """A lease that its holder was asked to return, or reports that it was asked for, `asked` times."""

    __slots__ = ("asked", "since_s", "waiting")

    def __init__(self, since_s: float) -> None:
        self.asked = 0
        self.since_s = since_s
        self.waiting: list[Callable[[], None]] = []


class DirectoryLeases:
    """The leases of one leadership."""

    def __init__(self, txn: ReadTxn, sessions: Sessions, clock: Callable[[], float], may_grant: Callable[[int], bool]) -> None:
        """`clock`: monotonic seconds. `may_grant`: whether every change that a mount can make in the volume will be accepted
        later: there are no limits, and there is space."""
        self._txn = txn
        self._sessions = sessions
        self._clock = clock
        self._may_grant = may_grant
        self._leases: dict[int, _Lease] = {}  # by directory
        self._counts: dict[int, int] = {}  # by session
        self._recalls: dict[_Key, _Recall] = {}
        self._unheard: dict[int, set[int]] = {}  # volume -> sessions that have not reported to this leader
        self._graced: dict[int, list[Callable[[], None]]] = {}  # volume -> what waits for them
        self._grace_until_s = clock() + GRACE_S
        self.recalled = 0
        self.slowest = SlowRecall(0.0, "")

    def __len__(self) -> int:
        return len(self._leases)

    def load(self, sessions: Iterable[Session]) -> None:
        """These sessions are from before this leadership."""
        for session in sessions:
            self._unheard.setdefault(session.volume, set()).add(session.session)

    def end(self) -> None:
        """The leadership is over: nobody waits any more."""
        for volume in list(self._unheard):
            self._end_grace(volume)
        for key in list(self._recalls):
            self._finish(key)

    # --- granting ---

    @property
    def handlers(self) -> Handlers:
        return {ops.MkDir: self._on_made, ops.RmDir: self._on_removed}

    def _on_made(self, item: Item, result: Result) -> None:
        """Lease a new directory to the session that has made it, before any other session can see it."""
        made, session = result.inode, self._sessions.get(item.session)
        if made is None or result.again:  # a MkDir that is sent again: others may have seen the directory since
            return
        if session is None or session.stream is None or not session.stream.leases or item.at_ns:
            return
        if made.attribute_bytes or self._counts.get(session.id, 0) >= HELD_MAX or not self._may_grant(made.volume):
            return
        self._leases[made.ino] = _Lease(session.id, made.volume)
        self._counts[session.id] = self._counts.get(session.id, 0) + 1

    def _on_removed(self, _: Item, result: Result) -> None:
        if result.inode is not None and result.inode.ino in self._leases:
            self._drop(result.inode.ino)

    def holds(self, session: int, ino: int) -> bool:
        lease = self._leases.get(ino)
        return lease is not None and lease.session == session

    def grants(self, session: int, result: Result) -> bool:
        """Whether to tell the session that it holds the directory of this result. If the lease is recalled already, the session
        returns it without having heard of it, and must not take it up after that."""
        if result.inode is None or result.again:
            return False
        return self.holds(session, result.inode.ino) and (session, result.inode.ino) not in self._recalls

    # --- looking ---

    def concern(self, session: int) -> bool:
        """Whether another session holds a lease, or may have held one."""
        return len(self._leases) > self._counts.get(session, 0) or bool(self._unheard)

    def in_grace(self, session: int, volume: int, request: meta_pb2.Request, kind: str, then: Callable[[], None]) -> bool:
        """Whether a request has to wait, because another mount may have changes that this leader does not know. Then `then` is
        called when all have reported. What a mount must do before it can report does not wait: two would wait for each
        other."""
        missing = self._unheard.get(volume)
        if not missing or missing == {session} or request.at_ns or kind in _REPORTED:
            return False
        self._graced.setdefault(volume, []).append(then)
        return True

    def _heard(self, session: int) -> None:
        for volume, missing in list(self._unheard.items()):
            missing.discard(session)
            if not missing:
                self._end_grace(volume)

    def _end_grace(self, volume: int) -> None:
        self._unheard.pop(volume, None)
        for then in self._graced.pop(volume, ()):
            then()

    def hidden(self, session: int, ino: int) -> bool:
        """Whether another session holds this directory, so that its attributes are not known here."""
        lease = self._leases.get(ino)
        return lease is not None and lease.session != session

    def holder(self, inode: Inode) -> Holder | None:
        """Who holds this inode exclusively, with the leased directory that it is or lies in. Recalls nothing."""
        leased = self._leased(inode) if self._leases else 0
        return Holder(leased, self._client(self._leases[leased].session)) if leased else None

    def _leased(self, inode: Inode) -> int:
        """The leased directory that this inode is or lies in; 0: none."""
        while inode.ino not in self._leases:
            above = min(reads.link_parents(self._txn, inode), default=0)  # all names of a file are in the same leased tree
            if not above:
                return 0
            inode = reads.getattr(self._txn, above)
        return inode.ino

    def _client(self, number: int) -> str:
        session = self._sessions.get(number)
        return session.client if session is not None else ""

    def in_the_way(self, session: int, volume: int, request: meta_pb2.Request, kind: str) -> list[_Key]:
        """What other sessions must return before this request is handled."""
        if kind in ALL:
            return self._of_others(session, volume)
        message = getattr(request, kind)
        named = [self._leased_at(getattr(message, field, 0)) for field in _NUMBERS]
        for parent, name in _NAMES.get(kind, ()):
            found = directory.find(self._txn, getattr(message, parent), getattr(message, name)[:255] or b".")
            named.append(0 if found is None else found.ino)
        return [(self._leases[ino].session, ino) for ino in named if ino and self.hidden(session, ino)]

    def _leased_at(self, ino: int) -> int:
        try:
            return self._leased(reads.getattr(self._txn, ino)) if ino else 0
        except FsError:
            return 0  # it does not exist

    def _of_others(self, session: int, volume: int) -> list[_Key]:
        held = self._leases.items()
        return [(lease.session, ino) for ino, lease in held if lease.volume == volume and lease.session != session]

    # --- recalling ---

    def wait(self, wanted: list[_Key], then: Callable[[], None]) -> None:
        """Ask for all these, and call `then` when they are returned, at the latest after LEASE_S."""
        if not wanted:
            then()
            return
        left = len(wanted)

        def returned() -> None:
            nonlocal left
            left -= 1
            if not left:
                then()

        for key in wanted:
            recall = self._recalls.get(key)
            if recall is None or not key[1]:  # a report that is under way may lack the newest changes
                recall = self._renewed(key, recall)
            recall.waiting.append(returned)

    async def returned_by_all(self, volume: int) -> None:
        """Return when no session holds a directory of the volume."""
        returned: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.wait(self._of_others(0, volume), partial(settle, returned, None))
        await returned

    def recall_all(self) -> None:
        """Nothing more may be accepted: ask for all leases, without waiting."""
        for ino, lease in self._leases.items():
            if (lease.session, ino) not in self._recalls:
                self._renewed((lease.session, ino), None)

    async def reported(self) -> None:
        """Return when the state has everything that holders had changed before this call. They keep their leases."""
        reported: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.wait([(session, 0) for session in self._counts], partial(settle, reported, None))
        await reported

    def _renewed(self, key: _Key, before: _Recall | None) -> _Recall:
        """Ask the holder. `before`: it was asked already, and answers each time."""
        recall = self._recalls[key] = before or _Recall(self._clock())
        recall.asked += 1
        self.recalled += bool(key[1])
        self._tell(*key)
        return recall

    def _tell(self, number: int, ino: int) -> None:
        session = self._sessions.get(number)
        if session is not None and session.stream is not None:
            session.stream.notify(meta_pb2.Notification(recall=meta_pb2.Recall(ino=ino)))

    def connected(self, session: int, *, leases: bool) -> None:
        """A session has a new stream: ask it again. Its leases have ended with the stream before, and are free when everything
        that it had changed is applied. `leases`: it may hold directories at all."""
        if not leases:
            self._heard(session)
        elif any(session in missing for missing in self._unheard.values()):
            self._tell(session, 0)
        for (number, ino), recall in list(self._recalls.items()):
            if number == session:
                recall.asked = 1
                self._tell(number, ino)
        if old := [ino for ino, lease in self._leases.items() if lease.session == session]:
            self.wait([(session, 0)], partial(self._drop_all, old))

    def returned(self, session: int, directories: Iterable[int]) -> None:
        """The holder has sent all changes in these directories, and they are applied."""
        for ino in directories:
            if not ino:
                self._heard(session)
            elif self.holds(session, ino):
                self._drop(ino)
            recall = self._recalls.get((session, ino))
            if recall is not None:
                recall.asked -= 1
                if recall.asked <= 0 or ino:
                    self._finish((session, ino))

    def drop_session(self, session: int) -> None:
        """The session is over."""
        self._heard(session)
        self._drop_all([ino for ino, lease in self._leases.items() if lease.session == session])
        for key in [key for key in self._recalls if key[0] == session]:
            self._finish(key)

    def look(self) -> None:
        """Take all leases from holders that have not answered in time. Call this several times per lease."""
        if self._unheard and self._clock() >= self._grace_until_s:
            for volume in list(self._unheard):
                self._end_grace(volume)
        horizon = self._clock() - LEASE_S
        for session in {session for (session, _), recall in self._recalls.items() if recall.since_s <= horizon}:
            held = [ino for ino, lease in self._leases.items() if lease.session == session]
            _log.warning(
                "a mount does not return its directories in time; others may use them now",
                session=session,
                client=self._client(session),
                directories=len(held),
            )
            self._drop_all(held)
            for key in [key for key in self._recalls if key[0] == session]:
                self._finish(key)

    def _drop_all(self, directories: Iterable[int]) -> None:
        for ino in directories:
            self._drop(ino)

    def _drop(self, ino: int) -> None:
        lease = self._leases.pop(ino, None)
        if lease is None:
            return
        self._counts[lease.session] -= 1
        if not self._counts[lease.session]:
            del self._counts[lease.session]
        self._finish((lease.session, ino))

    def _finish(self, key: _Key) -> None:
        recall = self._recalls.pop(key, None)
        if recall is None:
            return
        if key[1]:
            took = SlowRecall(self._clock() - recall.since_s, self._client(key[0]))
            self.slowest = max(self.slowest, took)
        for then in recall.waiting:
            then()
