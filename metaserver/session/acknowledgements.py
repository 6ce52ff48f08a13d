"""Holds back the answer to a change until no other mount shows the old state.

The streams that may have cached what an operation changes are sent invalidations (cache_interest.py). A client that attached
with `acknowledges` reports when they are in effect, in its own caches and in its kernel's. Rules:
- A change waits only for the streams that were notified because of it. Most changes concern no other mount.
- It waits at most until the lease ends that the stream had at that moment. By then the client has dropped its caches, or has
  got a renewal, and the invalidations before it. The stream of a client that has not acknowledged by then ends.
- A change of contents is answered at once. Its author waits with a request of its own (AwaitHeard).
- A client that often keeps changes waiting for more than SLOW_S loses the right to cache (limits/throttle.py).
- A lease outlasts its stream, because the client may not have noticed the end.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from keelfs.metaserver.session.streams import Stream
from keelfs.protos.lease_times import LEASE_S

_LOOK_S: Final = LEASE_S / 8
SLOW_S: Final = 0.5


@dataclass(eq=False, slots=True)
class _Unacknowledged:
    """An applied change, by session and seq, whose invalidations are not all acknowledged. `answers` are added once its result
    is known."""

    key: tuple[int, int]
    missing: int
    since_s: float
    answers: list[Callable[[], None]] = field(default_factory=list)
    holds_s: float = 0.0  # how long the Opens may take that were announced with the acknowledgements


class Acknowledgements:
    """The changes of one leadership that wait for acknowledgements."""

    def __init__(
        self,
        clock: Callable[[], float],
        too_slow: Callable[[Stream], None],
        delayed: Callable[[list[Stream], float], None] = lambda streams, seconds: None,
    ) -> None:
        """`clock`: monotonic seconds. `too_slow` ends the stream of a client that does not acknowledge. `delayed` is told for
        how many more seconds slow streams have kept changes waiting."""
        self._delayed = delayed
        self._looked_s = clock()
        self._clock = clock
        self._too_slow = too_slow
        self._changes: dict[tuple[int, int], _Unacknowledged] = {}
        self._waiting: dict[Stream, deque[tuple[int, float, _Unacknowledged]]] = {}  # notice, deadline, change; oldest first

    @property
    def unfinished(self) -> int:
        """How many changes lack an acknowledgement."""
        return len(self._changes)

    def notified(self, session: int, seq: int, streams: Iterable[Stream]) -> None:
        """An operation was applied, and its invalidations are queued in these streams."""
        now_s = self._clock()
        waiting = [one for one in streams if one.acknowledges and one.session != session and one.lease_ends_s > now_s]
        if not waiting or not seq:
            return
        change = self._changes[session, seq] = _Unacknowledged((session, seq), len(waiting), now_s)
        for stream in waiting:
            self._waiting.setdefault(stream, deque()).append((stream.next_notice, stream.lease_ends_s, change))

    def is_unheard(self, session: int, seq: int) -> bool:
        """Whether another mount may still show the state before the operation."""
        return (session, seq) in self._changes

    def answer(self, session: int, seq: int, answer: Callable[[], None]) -> None:
        """Call `answer` once the operation's invalidations are acknowledged: now or later."""
        change = self._changes.get((session, seq))
        if change is None:
            answer()
        else:
            change.answers.append(answer)

    def then(self, session: int, seq: int, go_on: Callable[[float], None]) -> None:
        """Like `answer`. `go_on` gets the seconds within which the Opens of cached opens will arrive; 0 if none follows."""
        change = self._changes.get((session, seq))
        if change is None:
            go_on(0.0)
        else:
            change.answers.append(lambda: go_on(change.holds_s))

    def heard(self, stream: Stream, notice: int, *, holds_follow: bool = False) -> None:
        """The client acknowledges all invalidations up to that frame. `holds_follow`: as in ClientFrame."""
        waiting = self._waiting.get(stream)
        while waiting and waiting[0][0] <= notice:
            change = waiting.popleft()[2]
            if holds_follow and stream.cached_opens:
                change.holds_s = max(change.holds_s, stream.lease_ends_s - self._clock())
            self._finish(change)
        if waiting is not None and not waiting:
            self._waiting.pop(stream, None)

    def leave(self, stream: Stream) -> None:
        """Stop waiting for a stream: nothing that its client has cached is in use any more."""
        for _, _, change in self._waiting.pop(stream, ()):
            self._finish(change)

    async def run(self) -> None:
        """Call `look` whenever it is due."""
        while True:
            due_s = self.look()
            await asyncio.sleep(due_s)

    def look(self) -> float:
        """End the streams of clients that have not acknowledged in time. Returns the seconds until the next call is due."""
        now_s = self._clock()
        passed_s, self._looked_s = now_s - self._looked_s, now_s
        if passed_s <= _LOOK_S + SLOW_S:  # otherwise the leader itself was late
            self._delayed([one for one, waiting in self._waiting.items() if waiting[0][2].since_s < now_s - SLOW_S], passed_s)
        for stream in [stream for stream, waiting in self._waiting.items() if waiting[0][1] <= now_s]:
            self._too_slow(stream)
            waiting = self._waiting[stream]
            while waiting and waiting[0][1] <= now_s:
                self._finish(waiting.popleft()[2])
            if not waiting:
                del self._waiting[stream]
        return min([_LOOK_S, *(waiting[0][1] - now_s for waiting in self._waiting.values())])

    def _finish(self, change: _Unacknowledged) -> None:
        """One more stream does not show the old state. After the last one, answer the change if its result is known."""
        change.missing -= 1
        if change.missing:
            return
        if self._changes.get(change.key) is change:  # otherwise it was sent again, and applied a second time without effect
            del self._changes[change.key]
        for answer in change.answers:
            answer()
