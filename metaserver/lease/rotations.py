"""The queues of mounts that pass the lease on one directory among them (docs/concepts/leases.md, "Rotation").

The first session in a queue has the *quantum*: its turn to use the directory. The leader defers the other members' requests for
the directory, so that these requests do not recall the lease. The lease itself is granted and recalled as usual, so coherence
does not depend on the queues. Only sessions that have asked to join are delayed.

A rotation helps only if all busy mounts take part. So when one gives up, all pause for the same time, and retry together.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from keelfs.base.bounded import Recent

#: Together, these bound how long a request is held back. Mounts end their quantum much sooner by themselves.
MEMBERS_MAX: Final = 8
QUANTUM_MAX_S: Final = 1.0
#: The first pause of a rotation lasts PAUSE_S, and each further one twice as long. The backoff is reset if the previous pause
#: ended more than PAUSE_MAX_S ago.
PAUSE_S: Final = 0.5
PAUSE_MAX_S: Final = 120.0
#: A rotation is paused after running this long. Members judge a rotation by comparing their throughput with a baseline from
#: before it began. The servers may have been slow then, so the pause lets members measure a new baseline. The pause is short,
#: because the backoff has been reset by then.
AGE_MAX_S: Final = PAUSE_MAX_S
_PAUSES_MAX: Final = 4096


@dataclass(slots=True)
class _Queue:
    """The rotation on one directory.

    `members` maps each session, in queue order, to the callbacks that wait for its quantum. `began_s` is the start of the
    current quantum.
    """

    began_s: float
    expires_s: float
    members: dict[int, list[Callable[[], None]]] = field(default_factory=dict)


class Rotations:
    """The queues of one leadership. A session is in at most one. `now_s` is monotonic."""

    def __init__(self) -> None:
        self._queues: dict[int, _Queue] = {}  # by directory; none is empty
        self.directories: dict[int, int] = {}  # session -> the directory of its queue
        self._pauses: Recent[int, tuple[float, float]] = Recent(_PAUSES_MAX)  # directory -> (end, length)

    def enqueue(self, session: int, ino: int, now_s: float) -> None:
        """Move a session to the end of a directory's queue. If the queue is full or paused, the session ends up in no queue."""
        if ino in self._queues and len(self._queues[ino].members.keys() - {session}) >= MEMBERS_MAX:
            self.pause(ino, now_s)
        if (pause := self._pauses.get(ino)) is not None and now_s < pause[0]:
            self.leave(session, now_s)
            return
        callbacks = self._remove(session, now_s)
        queue = self._queues.setdefault(ino, _Queue(now_s, now_s + AGE_MAX_S))
        queue.members[session] = []
        self.directories[session] = ino
        # Resume only after the session has rejoined, so that the resumed requests see the complete queue.
        for resume in callbacks:
            resume()

    def pause(self, ino: int, now_s: float) -> None:
        """Dissolve a directory's queue, if it has one, and refuse a new one for a time that backs off exponentially."""
        if (queue := self._queues.pop(ino, None)) is None:
            return
        ended_s, length_s = self._pauses.get(ino) or (now_s, 0.0)
        length_s = min(2 * length_s, PAUSE_MAX_S) if length_s and now_s < ended_s + PAUSE_MAX_S else PAUSE_S
        self._pauses.put(ino, (now_s + length_s, length_s))
        # Remove all members before resuming any, or a resumed request would look up the queue that no longer exists.
        for session in queue.members:
            del self.directories[session]
        for waiting in queue.members.values():
            for resume in waiting:
                resume()

    def size(self, session: int) -> int:
        """How many members the session's queue has; 0 if it is in none."""
        return len(self._queues[self.directories[session]].members) if session in self.directories else 0

    def defer_until_quantum(self, session: int, resume: Callable[[], None]) -> bool:
        """Return whether the session must wait for its quantum. If so, call `resume` when it gets the quantum or leaves."""
        if session not in self.directories:
            return False
        members = self._queues[self.directories[session]].members
        must_wait = next(iter(members)) != session
        if must_wait:
            members[session].append(resume)
        return must_wait

    def leave(self, session: int, now_s: float) -> None:
        """Remove a session from its queue, if it is in one, and pass its quantum on."""
        for resume in self._remove(session, now_s):
            resume()

    def _remove(self, session: int, now_s: float) -> list[Callable[[], None]]:
        """Remove a session from its queue, and return the callbacks that the caller must now run."""
        if (ino := self.directories.pop(session, None)) is None:
            return []
        queue = self._queues[ino]
        had_quantum = next(iter(queue.members)) == session
        callbacks = queue.members.pop(session)
        if not queue.members:
            del self._queues[ino]
        elif had_quantum:
            successor = next(iter(queue.members))
            queue.began_s = now_s
            # No callback is lost here, because the session that had the quantum had none waiting.
            callbacks, queue.members[successor] = queue.members[successor], []
        return callbacks

    def pause_overdue(self, now_s: float) -> None:
        """End the rotations that are too old, or in which a session has kept the quantum for too long."""
        for ino, queue in list(self._queues.items()):
            if now_s > min(queue.began_s + QUANTUM_MAX_S, queue.expires_s):
                self.pause(ino, now_s)
