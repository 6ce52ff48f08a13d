"""The table of exclusive leases: which session holds which directory, and the recalls that are in progress.

A recall asks for one directory, for EVERYTHING that a session holds, or only for a REPORT, after which the session keeps its
leases. A leaseholder answers once it has written back all its changes. If it has not answered after a lease period, the leader
logs the changes that it holds (held_changes.py) and revokes the lease. So it does with all leases of a mount that has been
silent for that long. The session and its remaining changes become *late*. No program has seen these succeed, so the claim is
*unsettled* (claims.py) only until the mount has certainly stopped using the lease.

The table lives in the leader's memory. A new leader treats every earlier session as a leaseholder of its whole volume, and
recalls everything. The volume's grace period lasts until all have answered, or their lease period is over. Their claims stay
unsettled until they have written back or ended, because the changes that the earlier leader has held may be lost.

Invariants
 - A directory has at most one lease (L1). `_held` lists the same leases by session, and has no empty set.
 - All leases of a session are in one volume, and `headroom` counts each lease exactly once (L3).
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

#: Identifies a recall as (session, target), where the target is a directory, REPORT or EVERYTHING. The special key
#: (_ALL_BUT_ONE, volume) waits for a grace period instead.
RecallKey = tuple[int, int]
#: A pseudo-session. A wait for it ends when the volume's grace period has only one session left to wait for.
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
    """A leased directory, and the client name of the mount that holds it."""

    directory: int
    client: str


class SlowRecall(NamedTuple):
    """How long a mount took to return a directory."""

    seconds: float
    client: str


@dataclass(slots=True)
class _Recall:
    """An unanswered recall.

    The callbacks in `waiting` run when the recall ends. The callbacks in `later` asked for a report while this REPORT recall
    was already in progress. They need a second report, because the first may miss newer changes.
    """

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
        self._recalls: dict[RecallKey, _Recall] = {}
        self._awaited: dict[int, dict[int, None]] = {}  # volume -> earlier sessions that its grace period waits for
        self._awaited_in: dict[int, int] = {}  # the volume of each of these sessions
        self._held_back: dict[int, list[Callable[[], None]]] = {}  # volume -> callbacks that wait for _ALL_BUT_ONE
        self._late: set[int] = set()  # sessions that may send late changes
        self._settling: dict[int, float] = {}  # by session: when its revoked leases are certainly out of use
        self._barred: Counter[int] = Counter()  # volumes in which no leases are granted now
        self.claims = Claims(txn, clock)
        self.headroom = HeadroomKeeper(txn)
        self.rotations = Rotations()
        self.get = self._leases.get
        #: Called with a session and the directories whose leases it loses, before any waiting request goes on.
        self.on_revoked: Callable[[int, Iterable[int]], None] = lambda session, directories: None
        self.recalled = 0
        self.slowest = SlowRecall(0.0, "")

    def __len__(self) -> int:
        return len(self._leases)

    def load(self, sessions: Iterable[SessionRecord]) -> None:
        """Begin the grace period for these sessions of an earlier leadership.

        No mount is served until this loop has finished, so it avoids allocations.
        """
        for session in sessions:
            # A stateless session has no leases and never reconnects, so waiting for it would only delay the volume.
            if session.stateless:
                continue
            # The previous leader's table is lost, so assume that the session has unsent changes wherever it has a claim.
            self._late.add(session.session)
            self.claims.unsettle(session.session, session.volume, claims.of_session(self._txn, session.session))
            self._awaited.setdefault(session.volume, {})[session.session] = None
            self._awaited_in[session.session] = session.volume
            self._recalls.setdefault((session.session, EVERYTHING), _Recall(self._clock()))  # `connected` sends it

    def make_late(self, session: int) -> None:
        """Mark a session as late when it wakes after expiring. It has no leases, but may still send changes made under them."""
        self._late.add(session)

    def end(self) -> None:
        """Drop all leases and recalls at the end of the leadership, which resumes all waiters."""
        for session in {*self._held, *self._late, *self.rotations.directories, *(session for session, _ in self._recalls)}:
            self.drop_session(session)

    # --- who holds what ---

    def count(self, session: int) -> int:
        """How many directories the session holds."""
        return len(self._held.get(session, ()))

    def directories_of(self, session: int) -> Collection[int]:
        return self._held.get(session, ())

    def holds(self, session: int, ino: int) -> bool:
        return ino in self._held.get(session, ())

    def hidden_among(self, session: int, directories: frozenset[int]) -> frozenset[int]:
        """Return the `directories` that other sessions have leased. The leader's attributes of these may be stale."""
        return frozenset(filter(self._leases.__contains__, directories)) - self._held.get(session, set())

    def others_hold(self, session: int) -> bool:
        """Whether any other session holds a lease."""
        return len(self._held) > (session in self._held)

    def covering(self, inode: Inode) -> list[int]:
        """The leased directories that may cover an inode."""
        return [ino for ino in leasable_through(self._txn, inode) if ino in self._leases]

    def restored_with(self, directory: int, source: int) -> list[int]:
        """Return the leased directories that leave the trash if `directory` is moved out of `source`. Raises CorruptState."""
        inode = footprint.find(self._txn, directory) if self._in_trash else None
        if inode is None or not inode.is_dir or not reads.is_removed(self._txn, inode._replace(parent=source)):
            return []
        return list(filter(Region(self._txn, (directory,)).contains, self._in_trash))

    def covers(self, item: Item, result: Result) -> bool:
        """Whether the change was made under a lease that its session still holds. If so, no other mount has the old state
        cached.
        """
        inode = result.parent or result.inode
        # A late session has lost leases, and other mounts may have cached those directories since.
        if not item.at_ns or inode is None or item.session in self._late:
            return False
        return self.holds(item.session, inode.ino if inode.is_dir else inode.parent)

    def leaseholder(self, inode: Inode) -> Leaseholder | None:
        """Return the mount whose lease covers this inode, if any, without recalling the lease."""
        return next((Leaseholder(ino, self._client(self._leases[ino].session)) for ino in self.covering(inode)), None)

    def leaseholders(self, volume: int) -> list[int]:
        """The sessions with leases in a volume."""
        return [session for session in self._held if self._volume(session) == volume]

    def leaseholders_near(self, volume: int, tops: Collection[int]) -> list[int]:
        """Return the leaseholders whose grants overlap the trees at `tops`.

        In all methods of this class, an empty `tops` means the whole volume.
        """
        region = Region(self._txn, tops)
        subtrees = self.subtrees(volume) if tops else {}
        return [
            session
            for session in self.leaseholders(volume)
            if session not in subtrees or region.overlaps(subtrees[session].top)
        ]

    def leaseholders_in(self, volume: int, tops: Collection[int]) -> list[int]:
        """The sessions with leases in the trees at `tops`. This may read a record for each lease of `leaseholders_near`."""
        region = Region(self._txn, tops)
        return [
            session
            for session in self.leaseholders_near(volume, tops)
            if not tops or any(map(region.contains, self._held[session]))
        ]

    def subtrees(self, volume: int) -> dict[int, Subtree]:
        """Return the granted subtree of each leaseholder that is confined to a part of the volume, by session."""
        sessions = filter(None, map(self._sessions.get, self.leaseholders(volume)))
        return {
            session.id: session.permit.subtree
            for session in sessions
            if session.permit is not None and not session.permit.subtree.is_whole
        }

    def volumes(self) -> set[int]:
        """The volumes with leases."""
        return set(map(self._volume, self._held))

    def _volume(self, leaseholder: int) -> int:
        return self._leases[next(iter(self._held[leaseholder]))].volume

    def is_late(self, session: int) -> bool:
        """Whether the session may send changes that it made under leases which it has lost since."""
        return session in self._late

    def is_up_to_date(self, session: int) -> bool:
        """Whether the session is open, and has no changes left from leases that it has lost."""
        return self._sessions.get(session) is not None and session not in self._late

    def may_hold(self, session: int) -> bool:
        """Whether the session has leases, or may have unsent changes from leases that it has lost."""
        return session in self._held or session in self._late

    def may_use_leases(self, session: int) -> bool:
        """Whether the session has leases under which it may make further changes."""
        return session in self._held and session not in self._late and (session, EVERYTHING) not in self._recalls

    def grace(self, volume: int, session: int = 0) -> list[RecallKey]:
        """Return the recalls that a request of this session must wait for next in the volume's grace period, if any.

        Call this again after the wait. A request waits at most twice, however many sessions there are.
        """
        awaited = self._awaited.get(volume)
        if awaited is None:
            return []
        # Registering each request with each awaited session would take quadratic time after a failover. So wait until only one
        # session is left, and then for that one, unless it is the requester itself.
        if len(awaited) > 1:
            return [(_ALL_BUT_ONE, volume)]
        return [(other, EVERYTHING) for other in awaited if other != session]

    def any_grace(self) -> list[RecallKey]:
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
        # Grant nothing during a recall of EVERYTHING, because the session's answer would end the new lease too. A late session
        # must write back first, because a new lease would make its old journal look protected by claims.
        if session in self._late or (session, EVERYTHING) in self._recalls:
            return False
        # A leaseholder changes the directory without asking, so a lease would bypass another session's unsettled claim (L10).
        return not self.claims.blocker(volume, (ino,))

    def bar(self, volume: int, by: int) -> None:
        """Suspend (`by` is 1) or resume (-1) the granting of leases in a volume. Calls nest."""
        adjust(self._barred, volume, by)

    def add(self, ino: int, lease: Lease) -> None:
        assert ino not in self._leases, "L1"
        self._leases[ino] = lease
        if lease.in_trash:
            self._in_trash.add(ino)
        # The claim from this session's earlier lease on the directory may be scheduled for deletion. Cancel that, or the new
        # lease would lose its claim.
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
        # Finish the recalls last. Their waiters run at once, and must see a consistent table.
        for ino in ended:
            self._finish((session, ino))

    # --- recalling ---

    def conflicting_recalls(self, session: int, directories: Iterable[int]) -> list[RecallKey]:
        """Return the recalls that must finish before this session may use the directories.

        Conflicting leases that have not been sent yet are dropped instead, because their holders cannot have used them.
        """
        recall_keys = []
        requester = self._sessions.get(session)
        for ino in directories:
            lease = self._leases.get(ino)
            # Ignore leases in other volumes, or a client could recall them by guessing inode numbers.
            if lease is None or lease.session == session or (requester is not None and requester.volume != lease.volume):
                continue
            if lease.is_sent:
                recall_keys.append((lease.session, ino))
            else:
                self.drop(lease.session, (ino,))
        return recall_keys

    def wait(self, recall_keys: Sequence[RecallKey], resume: Callable[[], None] = lambda: None) -> None:
        """Start these recalls, unless they are in progress, and call `resume` when all are answered or revoked."""
        # The extra count is released after the loop, so that `resume` runs exactly once even if there are no recalls.
        remaining = len(recall_keys) + 1

        def answered() -> None:
            nonlocal remaining
            remaining -= 1
            if not remaining:
                resume()

        for key in recall_keys:
            recall = self._recalls.get(key)
            if key[0] == _ALL_BUT_ONE:
                self._held_back.setdefault(key[1], []).append(answered)
            elif recall is None:
                self._start_recall(key, [answered])
            elif key[1] == REPORT:
                # The report in progress was requested earlier, and may miss changes that this waiter must see.
                recall.later.append(answered)
            else:
                recall.waiting.append(answered)
        answered()

    async def await_recalls(self, recall_keys: Sequence[RecallKey]) -> None:
        """Start these recalls, and wait until all are answered or revoked."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.wait(recall_keys, partial(settle, done, None))
        await done

    def full_recalls(self, volume: int, tops: Collection[int] = ()) -> list[RecallKey]:
        """Return a recall of EVERYTHING for each leaseholder in the trees at `tops`, and each session in the grace period."""
        return [(session, EVERYTHING) for session in (*self.leaseholders_in(volume, tops), *self._awaited.get(volume, ()))]

    async def await_reports(self, volume: int = 0, tops: Collection[int] = ()) -> None:
        """Wait until the leaseholders have written back all changes that they made before this call. They keep their leases.

        After an election, this also waits for the volume's grace period. With `volume` 0, it asks the leaseholders of all
        volumes and skips the grace periods, so that an unreachable mount does not delay a listing of the volumes.
        """
        while recall_keys := self.grace(volume):
            await self.await_recalls(recall_keys)
        await self.await_recalls(
            [(session, REPORT) for session in (self.leaseholders_near(volume, tops) if volume else self._held)]
        )

    def _start_recall(self, key: RecallKey, waiting: list[Callable[[], None]]) -> None:
        session, target = key
        self._recalls[key] = _Recall(self._clock(), waiting)
        if target == EVERYTHING:
            # Drop the leases that are not sent yet. Otherwise such a lease could reach the mount after this recall. The mount's
            # answer would then remove the lease from this table while the mount still uses it.
            self.drop(session, [ino for ino in self._held.get(session, ()) if not self._leases[ino].is_sent])
            self.recalled += self.count(session)
        elif target != REPORT:
            self.recalled += 1
        self._send_recall(key)

    def _send_recall(self, key: RecallKey) -> None:
        session = self._sessions.get(key[0])
        # Without a stream, the recall stays pending until the session reconnects or `revoke_overdue` ends it.
        if session is not None and session.stream is not None:
            session.stream.recalls += 1
            session.stream.notify(meta_pb2.Notification(recall=recalls.encode(key[1])))

    def connected(self, session: int, *, leases: bool) -> None:
        """Recall all leases of a session that has opened a new stream. `leases` is whether the client uses leases at all.

        The mount stopped using its leases when the old stream closed, but they stay in the table until it has written back.
        """
        key = (session, EVERYTHING)
        if not leases:
            self.drop_session(session)
        elif key in self._recalls:
            # The mount may never have received this recall. Resend it, but keep its deadline, so that reconnecting cannot
            # postpone the revocation.
            self._send_recall(key)
        elif session in self._held or session in self._late or (session, REPORT) in self._recalls:
            self.wait([key])

    def returned(self, session: int, answers: Sequence[int]) -> None:
        """Handle a leaseholder's answers: end the leases that it has returned, whether or not they were recalled.

        The mount answers only after all its changes under those leases have been applied.
        """
        if EVERYTHING in answers:
            self.drop_session(session)
        elif REPORT in answers:
            self._finish((session, REPORT))
        self.drop(session, answers)

    def drop_session(self, session: int) -> None:
        """Forget a session that holds nothing any more, and has no changes left to send."""
        self._late.discard(session)
        self._settling.pop(session, None)
        self.claims.settle(session)
        self._drop_all(session)
        self.rotations.leave(session, self._clock())

    def revoke_overdue(self, log_held: Callable[[int], bool]) -> None:
        """Revoke the leases that have run out, or whose recalls have timed out. Call this many times per lease period.

        `log_held` logs the changes that the leader holds for a session, and returns whether all have been applied already.
        """
        now_s = self._clock()
        self.rotations.pause_overdue(now_s)
        for number in [number for number in self._held if self._is_silent(number, now_s)]:
            self._revoke_when_logged(number, EVERYTHING, log_held)
        for key, recall in list(self._recalls.items()):
            # A mount that has been silent for a lease period has stopped using all its leases, so there is no need to wait for
            # the recall's own timeout.
            is_silent = self._is_silent(key[0], now_s)
            # An earlier revocation in this loop may have finished this recall, and a waiter may have started a new one under
            # the same key.
            if self._recalls.get(key) is recall and (is_silent or recall.since_s <= now_s - LEASE_S):
                self._revoke_when_logged(key[0], EVERYTHING if is_silent else key[1], log_held)
        for number in [number for number, until_s in self._settling.items() if until_s <= now_s]:
            self.settle_revoked(number)

    def settle_revoked(self, session: int) -> None:
        """Release the claims of a session's revoked leases, unless changes under them may be missing."""
        if self._settling.pop(session, None) is not None:
            self.claims.settle(session)

    def revoke_incomplete(self, session: int) -> None:
        """Revoke a session's leases, but keep their claims until it has written back, because a held change was not applied."""
        self._settling.pop(session, None)
        self._end_stream(session)
        self._revoke(session, EVERYTHING)

    def _is_silent(self, number: int, now_s: float) -> bool:
        session = self._sessions.get(number)
        return session is None or session.last_contact_s <= now_s - LEASE_S

    def _end_stream(self, number: int) -> None:
        """Leases end with their stream, so closing it ends the early replies, and makes the mount resend its journal."""
        if (session := self._sessions.get(number)) is not None and session.stream is not None:
            session.stream.end(_REVOKED)

    def _revoke_when_logged(self, number: int, target: int, log_held: Callable[[int], bool]) -> None:
        self._end_stream(number)
        if not log_held(number):
            return  # the next call of `revoke_overdue` tries again
        if (session := self._sessions.get(number)) is not None and number in self._held:
            _log.warning("a mount does not answer; its leases end, and nothing is lost", session=number, client=session.client)
            # The mount may not know that its stream has ended, and may answer reads from its local state until then.
            self._settling.setdefault(number, session.last_contact_s + LEASE_S)
        self._revoke(number, target)

    def _revoke(self, session_id: int, target: int) -> None:
        """End a recall that was not answered, and its leases. The session becomes late."""
        session, directories = self._sessions.get(session_id), self._held.get(session_id, set())
        revoked = set(directories) if target == EVERYTHING else directories & {target}
        if session is not None:
            # Mark the session late and unsettle its claims before dropping the leases. Dropping them resumes the waiting
            # changes, which would otherwise overtake the mount's unsent ones (invariant L10).
            self._late.add(session_id)
            self.claims.unsettle(session_id, session.volume, used := [ino for ino in revoked if self._leases[ino].is_sent])
            self.on_revoked(session_id, used)
        if target == EVERYTHING:
            self._drop_all(session_id)
        else:
            self.drop(session_id, revoked)
            self._finish((session_id, target))

    def _drop_all(self, session: int) -> None:
        self.drop(session, self._held.get(session, ()))
        self._finish((session, EVERYTHING))
        self._finish((session, REPORT))

    def _stop_awaiting(self, session: int) -> None:
        """Stop waiting for a session in its volume's grace period.

        When only one session is left, the deferred requests are checked again, because that session's own requests may proceed.
        """
        volume = self._awaited_in.pop(session)
        awaited = self._awaited[volume]
        del awaited[session]
        if not awaited:
            del self._awaited[volume]
        elif len(awaited) == 1:
            for resume in self._held_back.pop(volume, ()):
                resume()

    def _note_duration(self, number: int, seconds: float) -> None:
        self.slowest = max(self.slowest, SlowRecall(seconds, self._client(number)))
        if seconds >= SLOW_RECALL_S and (session := self._sessions.get(number)) is not None:
            session.slow_recall = (self._clock(), seconds)

    def _finish(self, key: RecallKey) -> None:
        """End a recall, if it is in progress, and resume its waiters."""
        recall = self._recalls.pop(key, None)
        if recall is None:
            return
        session, target = key
        if target not in (REPORT, EVERYTHING):
            self._note_duration(session, self._clock() - recall.since_s)
        # The waiters in `later` need a new report, unless the session has no leases left or is late. Asking a late session
        # again could delay them for another lease period.
        if recall.later and session in self._held and session not in self._late:
            self._start_recall(key, recall.later)
        else:
            recall.waiting += recall.later
        # Update the grace period before resuming the waiters, or they would recall from this session again.
        if target == EVERYTHING and session in self._awaited_in:
            self._stop_awaiting(session)
        for resume in recall.waiting:
            resume()
