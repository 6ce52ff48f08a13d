"""The table of exclusive leases: which session holds which directory, and the recalls that are in progress.

A leaseholder answers a recall when the state has all its changes. If it has not answered after a lease period, the leader
revokes the lease. The leaseholder's remaining changes are late then. Others may only read the directory (claims.py).

The table lives in the leader's memory. A new leader treats every earlier session as a leaseholder of its whole volume, and
recalls everything. The volume's grace period lasts until all have answered, or their lease period is over.

Invariants
 - A directory has at most one lease (L1). `_held` lists the same leases by session, and has no empty set.
 - All leases of a session are in one volume, and the headroom counts each exactly once (L3).
 - Each recall ends once: by its answer, by a revocation, or with its session.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from keelfs.base.counts import adjust
from keelfs.base.log import get_logger
from keelfs.core import footprint, reads
from keelfs.core.entry import Item, Result
from keelfs.core.inode import ancestors
from keelfs.core.lock import claims
from keelfs.core.model import Inode, SessionRecord
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.access.subtree import Subtree
from keelfs.metaserver.lease.claims import Claims
from keelfs.metaserver.lease.headroom import HeadroomKeeper, Scope
from keelfs.metaserver.lease.region import Region
from keelfs.metaserver.lease.rotations import Rotations
from keelfs.metaserver.session.endings import Ending
from keelfs.metaserver.session.sessions import Sessions
from keelfs.protos import meta_pb2, recalls
from keelfs.protos.lease_times import LEASE_S
from keelfs.raft.answers import settle

REPORT: Final[int] = recalls.REPORT
EVERYTHING: Final[int] = recalls.EVERYTHING

SLOW_RECALL_S: Final = 1.0

#: A session, and what it is asked for: a directory, REPORT or EVERYTHING. Or _ALL_BUT_ONE, and a volume.
Wanted = tuple[int, int]
#: In place of a session: the sessions that a grace period waits for, except the last one.
_ALL_BUT_ONE: Final = 0

_REVOKED: Final = Ending(meta_pb2.End.UNAVAILABLE, "failed", "the client did not answer a recall in time; resume the session")

_log = get_logger(__name__)


@dataclass(slots=True, eq=False)
class Lease:
    """A directory's exclusive lease. Until it `is_sent` to the leaseholder, the leader can drop it without a recall."""

    session: int
    volume: int
    scope: Scope
    is_sent: bool = False
    in_trash: bool = False


class Leaseholder(NamedTuple):
    """The mount that holds a directory, by its client's name."""

    directory: int
    client: str


class SlowRecall(NamedTuple):
    """How long a mount took to return a directory."""

    seconds: float
    client: str


@dataclass(slots=True)
class _Recall:
    """An unanswered recall. `waiting` gets the answer. `later` needs another report, as this one may lack new changes."""

    since_s: float
    waiting: list[Callable[[], None]] = field(default_factory=list)
    later: list[Callable[[], None]] = field(default_factory=list)


def leasable_through(txn: ReadTxn, inode: Inode) -> Iterable[int]:
    """The directories whose leases could cover an inode."""
    if inode.is_dir:
        return (inode.ino,)
    return ancestors.parents_of(txn, inode) if inode.nlink <= footprint.LEASED_NAMES_MAX else ()


class LeaseTable:
    """The leases of one leadership."""

    def __init__(self, txn: ReadTxn, sessions: Sessions, clock: Callable[[], float]) -> None:
        self._txn = txn
        self._sessions = sessions
        self._clock = clock
        self._leases: dict[int, Lease] = {}  # by directory
        self._held: dict[int, set[int]] = {}  # directories by session
        self._in_trash: set[int] = set()  # the directories of the leases that are `in_trash`
        self._recalls: dict[Wanted, _Recall] = {}
        self._awaited: dict[int, dict[int, None]] = {}  # volume -> earlier sessions that its grace period waits for
        self._awaited_in: dict[int, int] = {}  # the volume of each of these sessions
        self._held_back: dict[int, list[Callable[[], None]]] = {}  # by volume; wait for _ALL_BUT_ONE
        self._late: set[int] = set()  # sessions that may send late changes
        self._barred: Counter[int] = Counter()  # volumes in which no leases are granted now
        self.claims = Claims(txn, clock)
        self.headroom = HeadroomKeeper(txn)
        self.rotations = Rotations()
        self.get = self._leases.get
        self.recalled = 0
        self.slowest = SlowRecall(0.0, "")

    def __len__(self) -> int:
        return len(self._leases)

    def load(self, sessions: Iterable[SessionRecord]) -> None:
        """Begin the grace period for these sessions of an earlier leadership. All mounts wait for this loop, so it
        allocates little."""
        for session in sessions:
            if session.stateless:
                continue
            self._late.add(session.session)
            self.claims.unsettle(session.session, session.volume, claims.of_session(self._txn, session.session))
            self._awaited.setdefault(session.volume, {})[session.session] = None
            self._awaited_in[session.session] = session.volume
            self._recalls.setdefault((session.session, EVERYTHING), _Recall(self._clock()))  # `connected` sends it

    def make_late(self, session: int) -> None:
        """Mark an expired session that is back as late. It has no leases, but may have changes that it made under them."""
        self._late.add(session)

    def end(self) -> None:
        """Drop all leases and recalls at the end of the leadership, so that nobody waits any more."""
        for session in {*self._held, *self._late, *self.rotations.directories, *(session for session, _ in self._recalls)}:
            self.drop_session(session)

    # --- who holds what ---

    def count(self, session: int) -> int:
        """How many directories the session holds."""
        return len(self._held.get(session, ()))

    def holds(self, session: int, ino: int) -> bool:
        return ino in self._held.get(session, ())

    def hidden_among(self, session: int, directories: frozenset[int]) -> frozenset[int]:
        """The directories among these that other sessions hold, so that their attributes are not known here."""
        return frozenset(filter(self._leases.__contains__, directories)) - self._held.get(session, set())

    def others_hold(self, session: int) -> bool:
        """Whether any other session holds a lease."""
        return len(self._held) > (session in self._held)

    def covering(self, inode: Inode) -> list[int]:
        """The leased directories that may cover an inode."""
        return [ino for ino in leasable_through(self._txn, inode) if ino in self._leases]

    def restored_with(self, directory: int, source: int) -> list[int]:
        """The leased directories that a directory may take out of the trash when it leaves `source`. Raises CorruptState."""
        inode = footprint.find(self._txn, directory) if self._in_trash else None
        if inode is None or not inode.is_dir or not reads.is_removed(self._txn, inode._replace(parent=source)):
            return []
        return list(filter(Region(self._txn, (directory,)).contains, self._in_trash))

    def covers(self, item: Item, result: Result) -> bool:
        """Whether a leaseholder made this change under a lease that it still has. Then no other mount has cached the old
        state."""
        inode = result.parent or result.inode
        if not item.at_ns or inode is None or item.session in self._late:
            return False
        return self.holds(item.session, inode.ino if inode.is_dir else inode.parent)

    def leaseholder(self, inode: Inode) -> Leaseholder | None:
        """Who holds this inode exclusively. Recalls nothing."""
        return next((Leaseholder(ino, self._client(self._leases[ino].session)) for ino in self.covering(inode)), None)

    def leaseholders(self, volume: int) -> list[int]:
        """The sessions with leases in a volume."""
        return [session for session in self._held if self._volume(session) == volume]

    def leaseholders_near(self, volume: int, tops: Collection[int]) -> list[int]:
        """The leaseholders whose grants overlap the trees at `tops`. Without `tops`, here and below: the whole volume."""
        region, subtrees = Region(self._txn, tops), self.subtrees(volume) if tops else {}
        return [one for one in self.leaseholders(volume) if one not in subtrees or region.overlaps(subtrees[one].top)]

    def leaseholders_in(self, volume: int, tops: Collection[int]) -> list[int]:
        """The sessions with leases in the trees at `tops`. This may read a record for each lease of `leaseholders_near`."""
        region = Region(self._txn, tops)
        return [one for one in self.leaseholders_near(volume, tops) if not tops or any(map(region.contains, self._held[one]))]

    def subtrees(self, volume: int) -> dict[int, Subtree]:
        """The leaseholders that see only a part of a volume, each with its part."""
        sessions = filter(None, map(self._sessions.get, self.leaseholders(volume)))
        return {one.id: one.permit.subtree for one in sessions if one.permit is not None and not one.permit.subtree.is_whole}

    def volumes(self) -> set[int]:
        """The volumes with leases."""
        return set(map(self._volume, self._held))

    def _volume(self, leaseholder: int) -> int:
        return self._leases[next(iter(self._held[leaseholder]))].volume

    def is_late(self, session: int) -> bool:
        """Whether the session may send changes that it made under leases which it has lost since."""
        return session in self._late

    def may_hold(self, session: int) -> bool:
        """Whether the session has leases, or changes that it made under earlier ones."""
        return session in self._held or session in self._late

    def may_go_on(self, session: int) -> bool:
        """Whether the session has leases under which it may make further changes."""
        return session in self._held and session not in self._late and (session, EVERYTHING) not in self._recalls

    def grace(self, volume: int, session: int = 0) -> list[Wanted]:
        """What a request of this session must wait for next during a volume's grace period. It waits at most twice, however
        many sessions there are."""
        awaited = self._awaited.get(volume)
        if awaited is None:
            return []
        if len(awaited) > 1:
            return [(_ALL_BUT_ONE, volume)]
        return [(other, EVERYTHING) for other in awaited if other != session]

    def any_grace(self) -> list[Wanted]:
        """Like `grace`, for any one of the volumes whose grace period has not ended."""
        return self.grace(next(iter(self._awaited), 0))

    def _client(self, number: int) -> str:
        session = self._sessions.get(number)
        return session.client if session is not None else ""

    # --- granting ---

    def is_available(self, session: int, volume: int, ino: int) -> bool:
        """Whether the session may get this directory, as far as leases and recalls are concerned."""
        if ino in self._leases or volume in self._barred or volume in self._awaited:
            return False
        if session in self._late or (session, EVERYTHING) in self._recalls:
            return False
        return not self.claims.blocker(volume, (ino,))

    def bar(self, volume: int, by: int) -> None:
        """Begin (1) or end (-1) a time without new leases in a volume."""
        adjust(self._barred, volume, by)

    def add(self, ino: int, lease: Lease) -> None:
        assert ino not in self._leases, "L1"
        self._leases[ino] = lease
        if lease.in_trash:
            self._in_trash.add(ino)
        self.claims.keep(lease.session, ino)
        self._held.setdefault(lease.session, set()).add(ino)
        self.headroom.count_lease(lease.session, lease.scope, 1)

    def drop(self, session: int, directories: Iterable[int]) -> None:
        """End the session's leases on these directories."""
        ended = [ino for ino in set(directories) if self.holds(session, ino)]
        for ino in ended:
            self.headroom.count_lease(session, self._leases.pop(ino).scope, -1)
            self._held[session].remove(ino)
            self._in_trash.discard(ino)
            self.claims.release(session, ino)
        if ended and not self._held[session]:
            del self._held[session]
            self.headroom.release(session)
        for ino in ended:
            self._finish((session, ino))

    # --- recalling ---

    def in_the_way(self, session: int, directories: Iterable[int]) -> list[Wanted]:
        """What other sessions must return before this one uses the directories. Drops leases that their leaseholders do not
        know."""
        wanted, asking = [], self._sessions.get(session)
        for ino in directories:
            lease = self._leases.get(ino)
            if lease is None or lease.session == session or (asking is not None and asking.volume != lease.volume):
                continue
            if lease.is_sent:
                wanted.append((lease.session, ino))
            else:
                self.drop(lease.session, (ino,))
        return wanted

    def wait(self, wanted: Sequence[Wanted], then: Callable[[], None] = lambda: None) -> None:
        """Ask for all these, and call `then` when they are answered or revoked."""
        left = len(wanted) + 1

        def answered() -> None:
            nonlocal left
            left -= 1
            if not left:
                then()

        for key in wanted:
            recall = self._recalls.get(key)
            if key[0] == _ALL_BUT_ONE:
                self._held_back.setdefault(key[1], []).append(answered)
            elif recall is None:
                self._ask(key, [answered])
            else:
                (recall.later if key[1] == REPORT else recall.waiting).append(answered)
        answered()

    async def answered(self, wanted: Sequence[Wanted]) -> None:
        """Like `wait`, for coroutines."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.wait(wanted, partial(settle, done, None))
        await done

    def everything(self, volume: int, tops: Collection[int] = ()) -> list[Wanted]:
        """All leases of the leaseholders in the trees at `tops`, and those of an earlier leadership."""
        return [(session, EVERYTHING) for session in (*self.leaseholders_in(volume, tops), *self._awaited.get(volume, ()))]

    async def reported(self, volume: int = 0, tops: Collection[int] = ()) -> None:
        """Return when the state has everything that leaseholders had changed before this call. They keep their leases.

        After an election, this waits for the volume's grace period. With `volume` 0, it asks the leaseholders of all volumes
        and waits for no grace period, so that a lost mount does not delay a list of the volumes."""
        while wanted := self.grace(volume):
            await self.answered(wanted)
        await self.answered([(session, REPORT) for session in (self.leaseholders_near(volume, tops) if volume else self._held)])

    def _ask(self, key: Wanted, waiting: list[Callable[[], None]]) -> None:
        session, what = key
        self._recalls[key] = _Recall(self._clock(), waiting)
        if what == EVERYTHING:
            self.drop(session, [ino for ino in self._held.get(session, ()) if not self._leases[ino].is_sent])
        self.recalled += self.count(session) if what == EVERYTHING else what != REPORT
        self._tell(key)

    def _tell(self, key: Wanted) -> None:
        session = self._sessions.get(key[0])
        if session is not None and session.stream is not None:
            session.stream.recalls += 1
            session.stream.notify(meta_pb2.Notification(recall=recalls.encode(key[1])))

    def connected(self, session: int, *, leases: bool) -> None:
        """Recall everything from a session that has a new stream. The mount gave up its leases with the old one; they are free
        once the state has its changes. `leases`: the client takes leases at all."""
        key = (session, EVERYTHING)
        if not leases:
            self.drop_session(session)
        elif key in self._recalls:
            self._tell(key)
        elif session in self._held or session in self._late or (session, REPORT) in self._recalls:
            self.wait([key])

    def returned(self, session: int, answers: Sequence[int]) -> None:
        """End the leases that a leaseholder has returned, recalled or not. The state has all its changes under them."""
        if EVERYTHING in answers:
            self.drop_session(session)
        elif REPORT in answers:
            self._finish((session, REPORT))
        self.drop(session, answers)

    def drop_session(self, session: int) -> None:
        """Forget a session that holds nothing any more, and has no changes left to send."""
        self._late.discard(session)
        self.claims.settle(session)
        self._drop_all(session)
        self.rotations.leave(session, self._clock())

    def revoke_overdue(self) -> None:
        """Revoke what leaseholders have not returned in time. Call this many times per lease period."""
        now_s = self._clock()
        self.rotations.pause_overdue(now_s)
        for key, recall in list(self._recalls.items()):
            session = self._sessions.get(key[0])
            horizon_s = now_s - LEASE_S
            # A silent session is past its lease period, and uses no lease.
            is_silent = session is None or session.last_contact_s <= horizon_s
            if self._recalls.get(key) is recall and (is_silent or recall.since_s <= horizon_s):
                self._revoke(key[0], EVERYTHING if is_silent else key[1])

    def _revoke(self, number: int, what: int) -> None:
        """End a recall without its answer. The session becomes late, and loses its stream."""
        session, held = self._sessions.get(number), self._held.get(number, set())
        lost = set(held) if what == EVERYTHING else held & {what}
        if session is not None:
            self._late.add(number)
            self.claims.unsettle(number, session.volume, [ino for ino in lost if self._leases[ino].is_sent])
            if session.stream is not None:
                session.stream.end(_REVOKED)
        if lost:
            _log.warning(
                "a mount did not return its directories in time; changes there wait until it is back, expires or is evicted",
                session=number,
                client=self._client(number),
                directories=len(lost),
            )
        if what == EVERYTHING:
            self._drop_all(number)
        else:
            self.drop(number, lost)
            self._finish((number, what))

    def _drop_all(self, session: int) -> None:
        self.drop(session, self._held.get(session, ()))
        self._finish((session, EVERYTHING))
        self._finish((session, REPORT))

    def _stop_awaiting(self, session: int) -> None:
        """End the grace period's wait for a session. With one left, requests look again: that session's own need not wait."""
        volume = self._awaited_in.pop(session)
        awaited = self._awaited[volume]
        del awaited[session]
        if not awaited:
            del self._awaited[volume]
        elif len(awaited) == 1:
            for then in self._held_back.pop(volume, ()):
                then()

    def _note_duration(self, number: int, seconds: float) -> None:
        self.slowest = max(self.slowest, SlowRecall(seconds, self._client(number)))
        if seconds >= SLOW_RECALL_S and (session := self._sessions.get(number)) is not None:
            session.slow_recall = (self._clock(), seconds)

    def _finish(self, key: Wanted) -> None:
        """End a recall, if it is in progress, and call those who wait for it. Those who came too late get another report."""
        recall = self._recalls.pop(key, None)
        if recall is None:
            return
        session, what = key
        if what not in (REPORT, EVERYTHING):
            self._note_duration(session, self._clock() - recall.since_s)
        if recall.later and session in self._held and session not in self._late:
            self._ask(key, recall.later)
        else:
            recall.waiting += recall.later
        if what == EVERYTHING and session in self._awaited_in:
            self._stop_awaiting(session)
        for then in recall.waiting:
            then()
