"""The queues of mounts that pass the lease on one directory among them (docs/concepts/leases.md, "Rotation").

The first session of a queue has the *quantum*. The leader holds back what the others ask of the directory, so that they do not
recall the lease. That is all: the lease is granted and recalled as always, so coherence does not depend on these queues. They
delay only sessions that have asked to be in them.

A rotation pays only if all busy mounts take part. So when one gives up, all pause for the same time, and try again together.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from keelfs.base.bounded import Recent

#: Together, these bound how long a request is held back. Mounts end their quantum much sooner by themselves.
MEMBERS_MAX: Final = 8
QUANTUM_MAX_S: Final = 1.0
#: Each pause is twice as long as the one before, unless that ended more than PAUSE_MAX_S ago.
PAUSE_S: Final = 0.5
PAUSE_MAX_S: Final = 120.0
#: Members compare each round with their rate before the rotation, when the servers may have been slow. A pause lets them
#: measure again. After so long, it is the shortest one.
AGE_MAX_S: Final = PAUSE_MAX_S
_PAUSES_MAX: Final = 4096


@dataclass(slots=True)
class _Queue:
    """`members`: the sessions in order, each with what waits for its quantum. `began_s`: the quantum of the first."""

    began_s: float
    expires_s: float
    members: dict[int, list[Callable[[], None]]] = field(default_factory=dict)


class Rotations:
    """The queues of one leadership. A session is in at most one. `now_s` is monotonic."""

    def __init__(self) -> None:
        self._queues: dict[int, _Queue] = {}  # by directory; none is empty
        self.directories: dict[int, int] = {}  # by member
        self._pauses: Recent[int, tuple[float, float]] = Recent(_PAUSES_MAX)  # by directory: its end and its length

    def enqueue(self, session: int, ino: int, now_s: float) -> None:
        """Move a session to the end of a directory's queue. If that is full or pauses, the session is in none afterwards."""
        if ino in self._queues and len(self._queues[ino].members.keys() - {session}) >= MEMBERS_MAX:
            self.pause(ino, now_s)
        if (pause := self._pauses.get(ino)) is not None and now_s < pause[0]:
            self.leave(session, now_s)
            return
        released = self._remove(session, now_s)
        queue = self._queues.setdefault(ino, _Queue(now_s, now_s + AGE_MAX_S))
        queue.members[session], self.directories[session] = [], ino
        for then in released:
            then()

    def pause(self, ino: int, now_s: float) -> None:
        """Dissolve a directory's queue, if it has one, and allow no other for a while."""
        if (queue := self._queues.pop(ino, None)) is None:
            return
        ended_s, length_s = self._pauses.get(ino) or (now_s, 0.0)
        length_s = min(2 * length_s, PAUSE_MAX_S) if length_s and now_s < ended_s + PAUSE_MAX_S else PAUSE_S
        self._pauses.put(ino, (now_s + length_s, length_s))
        for session in queue.members:
            del self.directories[session]
        for waiting in queue.members.values():
            for then in waiting:
                then()

    def size(self, session: int) -> int:
        """How many members the session's queue has; 0 if it is in none."""
        return len(self._queues[self.directories[session]].members) if session in self.directories else 0

    def defer_until_quantum(self, session: int, then: Callable[[], None]) -> bool:
        """Whether a member has to wait. If so, `then` is called when it gets the quantum, or leaves."""
        if session not in self.directories:
            return False
        members = self._queues[self.directories[session]].members
        if waits := next(iter(members)) != session:
            members[session].append(then)
        return waits

    def leave(self, session: int, now_s: float) -> None:
        """Remove a session from its queue, if it is in one, and pass its quantum on."""
        for then in self._remove(session, now_s):
            then()

    def _remove(self, session: int, now_s: float) -> list[Callable[[], None]]:
        """Returns what need not wait any more."""
        if (ino := self.directories.pop(session, None)) is None:
            return []
        queue = self._queues[ino]
        had_quantum = next(iter(queue.members)) == session
        released = queue.members.pop(session)
        if not queue.members:
            del self._queues[ino]
        elif had_quantum:
            successor, queue.began_s = next(iter(queue.members)), now_s
            released, queue.members[successor] = queue.members[successor], []
        return released

    def pause_overdue(self, now_s: float) -> None:
        """End the rotations that are too old, or in which a session has kept the quantum for too long."""
        for ino, queue in list(self._queues.items()):
            if now_s > min(queue.began_s + QUANTUM_MAX_S, queue.expires_s):
                self.pause(ino, now_s)
