"""Holds back the answer to a change until no other mount shows the old state.

The streams that may have cached what an operation changes are sent invalidations (cache_interest.py). A client that attached
with `acknowledges` reports when they are in effect, in its own caches and in its kernel's. Rules:
- A change waits only for the streams that were notified because of it. Most changes concern no other mount.
- It waits at most until the lease ends that the stream had at that moment. By then the client has dropped its caches, or has
  got a renewal, and the invalidations before it. The stream of a client that has not acknowledged by then ends.
- A change of contents is answered at once. Its author waits with a request of its own (AwaitAcknowledged).
- A client that often keeps changes waiting for more than SLOW_S loses the right to cache (limits/throttle.py).
- A client whose lease rests gets a whole lease period, as if it had just renewed.
- A lease outlasts its stream, because the client may not have noticed the end.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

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
    moved: Sequence[int]
    answers: list[Callable[[], None]] = field(default_factory=list)
    holds_s: float = 0.0  # how long the Opens may take that were announced with the acknowledgements


class _Awaited(NamedTuple):
    """A change, as it waits for one stream."""

    notice: int
    deadline_s: float
    change: _Unacknowledged


_Waiting = OrderedDict[_Unacknowledged, _Awaited]  # the oldest first


def _oldest(waiting: _Waiting) -> _Awaited:
    return next(iter(waiting.values()))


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
        self._waiting: dict[Stream, _Waiting] = {}
        self.own_seqs: Final = itertools.count(-1, -1)  # to wait for acknowledgements without a session's change

    @property
    def unfinished(self) -> int:
        """How many changes lack an acknowledgement."""
        return len(self._changes)

    def notified(
        self, session: int, seq: int, streams: Iterable[Stream], evicted: Sequence[int] = (), moved: Sequence[int] = ()
    ) -> None:
        """Make an applied operation wait for these streams to acknowledge its queued invalidations. `evicted`: they prepare an
        exclusive lease on these inodes instead. `moved`: the files that have lost a name."""
        now_s = self._clock()
        waiting = [one for one in streams if one.acknowledges and one.session != session and one.awaited_until_s(now_s) > now_s]
        if not waiting or not seq:
            return
        change = self._changes[session, seq] = _Unacknowledged((session, seq), len(waiting), now_s, moved)
        for stream in waiting:
            awaited = _Awaited(stream.next_notice, stream.awaited_until_s(now_s), change)
            self._waiting.setdefault(stream, OrderedDict())[change] = awaited
            stream.awaited(session, seq, evicted)

    def ping(self, stream: Stream, then: Callable[[], None]) -> None:
        """Call `then` when the client has acknowledged everything up to now, or when its stream has ended instead."""
        now_s = self._clock()
        if stream.awaited_until_s(now_s) <= now_s:
            self._too_slow(stream)
        stream.ask_for_acknowledgement()
        self.notified(0, seq := next(self.own_seqs), [stream])
        self.answer(0, seq, then)

    def is_unacknowledged(self, session: int, seq: int) -> bool:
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
        """Call `go_on` once a change is acknowledged. It gets the seconds until all cached opens have sent an Open, or 0."""
        change = self._changes.get((session, seq))
        if change is None:
            go_on(0.0)
        else:
            change.answers.append(lambda: go_on(change.holds_s))

    def acknowledge(self, stream: Stream, notice: int, *, holds_follow: bool = False) -> None:
        """Record that a client has acknowledged all invalidations up to that frame. `holds_follow`: as in ClientFrame."""
        while (waiting := self._waiting.get(stream)) and (oldest := _oldest(waiting)).notice <= notice:
            self._acknowledge(stream, oldest.change, holds_follow)

    def moved_until(self, stream: Stream, notice: int) -> list[int]:
        """The files that have lost a name in the changes that `acknowledge` would acknowledge."""
        waiting = self._waiting.get(stream, _Waiting()).values()
        return [ino for one in itertools.takewhile(lambda one: one.notice <= notice, waiting) for ino in one.change.moved]

    def acknowledge_change(self, stream: Stream, session: int, seq: int, *, holds_follow: bool) -> None:
        """Record a proxy's acknowledgement of one change. Earlier ones may still wait for a slow mount there."""
        if (change := self._changes.get((session, seq))) in self._waiting.get(stream, ()):
            assert change is not None
            self._acknowledge(stream, change, holds_follow)

    def leave(self, stream: Stream) -> None:
        """Stop waiting for a stream: nothing that its client has cached is in use any more."""
        for change in self._waiting.pop(stream, ()):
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
            slow = [one for one, waiting in self._waiting.items() if _oldest(waiting).change.since_s < now_s - SLOW_S]
            self._delayed(slow, passed_s)
        for stream in [stream for stream, waiting in self._waiting.items() if _oldest(waiting).deadline_s <= now_s]:
            self._too_slow(stream)
            while (waiting := self._waiting.get(stream)) and (oldest := _oldest(waiting)).deadline_s <= now_s:
                self._acknowledge(stream, oldest.change, False)
        return min([_LOOK_S, *(_oldest(waiting).deadline_s - now_s for waiting in self._waiting.values())])

    def _acknowledge(self, stream: Stream, change: _Unacknowledged, holds_follow: bool) -> None:
        waiting = self._waiting[stream]
        del waiting[change]
        if not waiting:
            del self._waiting[stream]
        if holds_follow and stream.cached_opens:
            change.holds_s = max(change.holds_s, stream.lease_ends_s - self._clock())
        self._finish(change)

    def _finish(self, change: _Unacknowledged) -> None:
        """Count one stream's acknowledgement of a change. After the last one, answer the change if its result is known."""
        change.missing -= 1
        if change.missing:
            return
        if self._changes.get(change.key) is change:  # otherwise it was sent again, and applied a second time without effect
            del self._changes[change.key]
        for answer in change.answers:
            answer()
