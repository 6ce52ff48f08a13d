"""Judges the marks in the volumes' stores, and keeps them current (keelfs/objects/marks.py).

A volume is *forked* if its store has a mark that its history lacks. It still accepts changes, but deletes nothing.

Rules
 - A history that only writes must protect its data too. So the leader records the position of each volume that has changed.
 - The servers may lack the store's keys. Mounts that have made changes then take turns, so the number of requests to the store
   does not grow with the number of mounts.
 - The store remembers a fork, and everyone reads it before deleting. So the leader keeps its findings only in memory.
 - A mount can report any marks. Its report stops only its own deletions, and gives a warning.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import math
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

from keelfs.base.log import get_logger
from keelfs.base.paced import paced
from keelfs.core import reads
from keelfs.core.cluster import history, moves
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.model import Volume
from keelfs.metaserver import buckets
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.session.sessions import LiveSession, Sessions
from keelfs.objects.marks import JUDGED_MAX, Verdict, forked_error
from keelfs.protos import meta_pb2 as pb
from keelfs.raft.errors import ReplicationError

#: docs/reference/limits.md says how long a change can stay unrecorded. Each check takes about five billed requests.
INTERVAL_S: Final = 10.0
#: The time between the turns of a volume's mounts. It is longer than INTERVAL_S, so they get none while the leader records.
TURN_S: Final = 15.0
#: Once in this many rounds, failed checks are repeated, and unchanged volumes that have sessions are checked.
_SLOW_ROUNDS: Final = 6
_EXPIRY_WAIT_S: Final = 5.0
_FAILURES: Final = (FsError, CorruptState, ReplicationError)

_log = get_logger(__name__)


class MarkWatch:
    """Knows which volumes are forked, during one leadership. All tables are by volume."""

    def __init__(self, resources: ServerResources, sessions: Sessions) -> None:
        self._resources = resources
        self._txn = resources.store
        self._sessions = sessions
        self._forked: dict[int, Sequence[bytes]] = {}  # the foreign marks that the leader or an administrator has found
        self._reported: dict[int, int] = {}  # the session that has last reported a fork
        self._recorded: dict[int, bytes] = {}  # the newest position of this history that somebody has seen in the store
        self._turn_s: dict[int, float] = {}  # when the last turn began
        self._tried: dict[int, history.Position] = {}  # the position at the start of the leader's last check
        self._failed: set[int] = set()
        self._before_expiry: dict[int, asyncio.Task[None]] = {}
        self._group: asyncio.TaskGroup | None = None  # None unless the leader makes its own checks

    def is_forked(self, volume: int) -> bool:
        return volume in self._forked

    def refuse_if_forked(self, volume: Volume) -> None:
        """Raise FsError if the volume is known to be forked."""
        if volume.id in self._forked:
            raise _refusal(volume)

    def forked(self) -> Iterator[str]:
        """Yield the names of the forked volumes."""
        return (volume.name for number in sorted(self._forked) if (volume := self._find(number)))

    def unconfirmed_reports(self) -> Iterator[tuple[int, str]]:
        """Yield the session and the volume's name for each fork that only a mount has reported."""
        for number, session in self._reported.items():
            if number not in self._forked and (volume := self._find(number)):
                yield session, volume.name

    # --- judging ---

    def judge(self, volume: Volume, positions: Sequence[bytes]) -> Verdict:
        """Judge the marks that the leader or an administrator has listed. The caller has confirmed the leadership since."""
        verdict = self._verdict(volume.id, positions)
        self._reported.pop(volume.id, None)
        if not verdict.unknown:
            self._forked.pop(volume.id, None)
            return verdict
        if volume.id not in self._forked:
            _log.error("a volume's store has another history", why=forked_error(volume.name))
        self._forked[volume.id] = verdict.unknown
        return verdict

    def judge_for_mount(self, session: LiveSession, positions: Sequence[bytes]) -> Verdict:
        """Judge the marks that a mount has listed."""
        verdict = self._verdict(session.volume, positions)
        if verdict.unknown:
            self._reported[session.volume] = session.id
        else:
            self._reported.pop(session.volume, None)
        return verdict

    def _verdict(self, volume: int, positions: Sequence[bytes]) -> Verdict:
        if len(positions) > JUDGED_MAX:
            raise FsError(errno.EINVAL, f"at most {JUDGED_MAX} marks can be judged at a time")
        if moves.is_frozen(self._txn, volume):  # another Raft group may be continuing its history
            raise FsError(errno.EAGAIN, "the volume is moving to another Raft group")
        known = [position for position in positions if self._has(volume, position)]
        self._recorded[volume] = max(known, default=b"")
        return Verdict(self._current(volume), [position for position in positions if position not in known])

    def _has(self, volume: int, position: bytes) -> bool:
        # A snapshot of a machine's memory continues the epoch too, so it may later reach the count of a foreign mark.
        if position in self._forked.get(volume, ()):
            return False
        try:
            return history.compare(self._txn, history.decode(position), volume) is history.Standing.KNOWN
        except CorruptState:
            return False

    def _current(self, volume: int) -> bytes:
        position = history.position(self._txn, volume)
        return b"" if position == history.START else history.encode(position)

    def _find(self, number: int) -> Volume | None:
        """Return the volume, unless it is destroyed, being loaded, or moving."""
        with contextlib.suppress(FsError, CorruptState):
            if (volume := reads.volume(self._txn, number)).is_live and not moves.is_frozen(self._txn, number):
                return volume
        return None

    # --- the turns of mounts ---

    def take_turn(self, session: LiveSession, *, is_leaving: bool) -> pb.MarkTurn.ValueType:
        """Decide whether a mount records the volume's position now. The last one to leave need not wait, as none follows."""
        volume, now_s = session.volume, self._resources.clock()
        if self._recorded.get(volume) == self._current(volume):
            return pb.MARK_TURN_NEEDLESS
        is_early = now_s - self._turn_s.get(volume, -math.inf) < TURN_S
        if is_early and not (is_leaving and self._is_alone(session)):
            return pb.MARK_TURN_LATER
        self._turn_s[volume] = now_s
        return pb.MARK_TURN_NOW

    def _is_alone(self, session: LiveSession) -> bool:
        others = (other for other in self._sessions if other.volume == session.volume and other is not session)
        return all(other.stream is None or other.is_stateless for other in others)

    # --- the leader's own checks ---

    async def require_unforked(self, number: int) -> None:
        """Check the volume's marks now. Raises FsError if it is forked or the store fails, CorruptState, ReplicationError."""
        volume = reads.volume(self._txn, number)
        cluster = moves.owner_id(self._txn, number, self._resources.cluster_id())
        objects = buckets.required(self._resources.config.buckets).of_volume(volume.name, volume.settings_json, cluster)
        if not await objects.check_marks(partial(self._judge_as_leader, number)):
            raise _refusal(volume)

    async def _judge_as_leader(self, number: int, positions: Sequence[bytes]) -> Verdict:
        await self._resources.replicator.read_barrier()  # a deposed leader would mistake its successor for a clone
        if (volume := self._find(number)) is None:
            raise FsError(errno.EAGAIN, "the volume is being moved, loaded or destroyed")
        return self.judge(volume, positions)

    async def may_expire_backups(self, number: int) -> bool:
        """Check the volume's marks, and return whether its backups may expire.

        A check that takes long postpones the expiry. One that fails does not, because servers need not have the store's keys.
        """
        checks = self._before_expiry
        if self._group is None:
            return number not in self._forked
        if number not in checks:
            is_store_slow = not all(check.done() for check in checks.values())
            checks[number] = self._group.create_task(self._check(number))
            await asyncio.wait([checks[number]], timeout=0 if is_store_slow else _EXPIRY_WAIT_S)
        if not checks[number].done():
            return False
        del checks[number]
        return number not in self._forked

    async def run(self) -> None:
        """Check the volumes that are due, until cancelled. Each has its own task, so that none waits for another's store."""
        async with asyncio.TaskGroup() as group:
            self._group = group
            try:
                await self._run_rounds(group)
            finally:
                self._group = None

    async def _run_rounds(self, group: asyncio.TaskGroup) -> None:
        checks: dict[int, asyncio.Task[None]] = {}
        for round_number in itertools.count():
            await asyncio.sleep(INTERVAL_S)
            checks = {number: task for number, task in checks.items() if not task.done()}
            due = await self._due(is_slow_round=round_number % _SLOW_ROUNDS == 0)
            for number in due - checks.keys():
                checks[number] = group.create_task(self._check(number))
                await asyncio.sleep(0)

    async def _due(self, *, is_slow_round: bool) -> set[int]:
        """Return the volumes that have changed or are forked. In a new leadership, all count as changed."""
        due, live = set(self._forked), set[int]()
        with contextlib.suppress(CorruptState):
            async for volume in paced(list(reads.volumes(self._txn))):
                if volume.is_live:
                    live.add(volume.id)
                    if self._tried.get(volume.id) != history.position(self._txn, volume.id):
                        due.add(volume.id)
        if is_slow_round:
            return (due | self._failed | {session.volume for session in self._sessions}) & live
        return (due - self._failed) & live

    async def _check(self, number: int) -> None:
        self._failed.discard(number)
        try:
            self._tried[number] = history.position(self._txn, number)
            await self.require_unforked(number)
        except _FAILURES:  # StoreWatch reports a store that fails
            if number not in self._forked:
                self._failed.add(number)
        else:
            self._turn_s[number] = self._resources.clock()


def _refusal(volume: Volume) -> FsError:
    return FsError(errno.EBUSY, forked_error(volume.name))
