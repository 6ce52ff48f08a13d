"""Makes the mounts of a proxy attach again after a failover, a limited number at a time.

If thousands attached at once, they would delay the link's renewal until it closes. Then all of them would need TLS handshakes.
A mount that waits here keeps its connection, its caches and its session, and has no timeout.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter, OrderedDict
from collections.abc import Iterable
from typing import Final, NamedTuple

from keelfs.base.shares import leaves_reserve
from keelfs.metaserver.limits.owners import FairQueue
from keelfs.metaserver.proxy.uplink import ATTACH_AGAIN, CurrentLink, Uplink
from keelfs.metaserver.session.streams import Stream
from keelfs.protos.lease_times import LEASE_S

#: A mount holds a slot from ATTACH_AGAIN until its attach is answered, so the rate adapts to the leader's speed.
SLOTS: Final = 128
RESERVE: Final = 32  # slots reserved for identities that hold only a few slots
IDLE_SLOTS: Final = 32  # idle mounts are admitted only while fewer slots than this are in use
SLOT_S: Final = LEASE_S  # a slot expires, because its mount may have died or moved to another node


class _Slot(NamedTuple):
    name: str
    timer: asyncio.TimerHandle


class ReattachQueue:
    """Admits mounts round robin by identity, and then by token. `name` is an identity's name, without a token's label."""

    def __init__(self, link: CurrentLink) -> None:
        self._link = link
        self._waiting: OrderedDict[str, FairQueue[Stream]] = OrderedDict()  # by name, the next one first
        self._slots: dict[int, _Slot] = {}  # by session
        self._slot_counts: Counter[str] = Counter()  # slots, by name

    def add(self, stream: Stream, name: str) -> None:
        """Queue a stream that has lost its channel to the leader, and has a request to send there."""
        self._waiting.setdefault(name, FairQueue()).add(stream.lane.token, stream)
        self.admit()

    def discard(self, stream: Stream, name: str) -> None:
        if (streams := self._waiting.get(name)) is not None:
            streams.discard(stream.lane.token, stream)
            if not streams:
                del self._waiting[name]

    def release(self, session: int) -> None:
        """Free a session's slot, because its attach has finished or timed out."""
        if (slot := self._slots.pop(session, None)) is not None:
            slot.timer.cancel()
            self._slot_counts -= Counter([slot.name])
            self.admit()

    def admit(self) -> None:
        """Fill the free slots. Call this when there is a new link."""
        while (name := self._next_name()) is not None and (uplink := self._link.get()) is not None:
            self._waiting.move_to_end(name)
            stream = next(iter(self._waiting[name]))
            self.discard(stream, name)
            self._end_stream(uplink, stream, name)

    def admit_idle(self, streams: Iterable[Stream]) -> None:
        """Give free slots to the first of these streams, which must reattach but have no request waiting for the leader."""
        if (uplink := self._link.get()) is not None:
            for stream in list(itertools.islice(streams, max(IDLE_SLOTS - len(self._slots), 0))):
                self._end_stream(uplink, stream, "")

    def _next_name(self) -> str | None:
        if (free := SLOTS - len(self._slots)) <= 0:
            return None
        return next((name for name in self._waiting if leaves_reserve(self._slot_counts[name], free, RESERVE)), None)

    def _end_stream(self, uplink: Uplink, stream: Stream, name: str) -> None:
        if stream.ending is not None:
            return
        session = stream.session
        uplink.alive.add(session)  # this heartbeat gives the session a full time-to-live for the attach
        stream.end(ATTACH_AGAIN)
        if session not in self._slots:
            self._slots[session] = _Slot(name, asyncio.get_running_loop().call_later(SLOT_S, self.release, session))
            self._slot_counts[name] += 1
