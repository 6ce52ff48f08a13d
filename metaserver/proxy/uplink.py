"""A proxy's end of its link to the leader. Each leadership gets a new link.

Each frame from the leader is held until this node has applied the index that the frame carries. So by the time a mount gets an
answer or a renewal, it has been sent the invalidations of all earlier changes. The link's lease is valid for TRUSTED_S after
each renewal, like a mount's lease.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Protocol

from keelfs.base.bounded import BoundedMap
from keelfs.base.log import get_logger
from keelfs.metaserver.proxy.link import ProxyLink
from keelfs.metaserver.replica.read_barrier import Barrier
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.session.endings import Ending
from keelfs.metaserver.session.streams import Stream
from keelfs.protos import link_pb2, meta_pb2
from keelfs.protos.lease_times import LINK_AGE_S, TRUSTED_S
from keelfs.protos.meta_pb2 import End
from keelfs.raft.errors import ReplicationError

_log = get_logger(__name__)

#: Gets the leader's answer, or None if the link has closed.
Answered = Callable[[link_pb2.LinkItem | None], None]

ATTACH_AGAIN: Final = Ending(End.UNAVAILABLE, "attach-again", "the cluster has another leader; resume the session", stays=True)

_RENEW_S: Final = 0.5  # must be less than LINK_AGE_S, or the link would not stay fresh (`is_fresh`)
_HELD_BYTES_MAX: Final = 16 << 20  # beyond this, the link is not read
_SHARED_MAX: Final = 1 << 18  # beyond this, the proxy forgets its oldest leases, and asks again if it needs them


class ChannelEnd(Protocol):
    """Receives what the leader sends on a channel."""

    def frame(self, frame: meta_pb2.ServerFrame) -> None: ...

    def cut_off(self) -> None:
        """Called when the link has closed."""


class Uplink:
    """The proxy's end of one link. Implements LinkEnd. `awaited` is called for each change that this proxy must acknowledge."""

    def __init__(self, resources: ServerResources, link: ProxyLink, awaited: Callable[[Uplink, link_pb2.Change], None]) -> None:
        self.link: Final = link
        self.term = 0  # of the leader; 0 until it has confirmed that it leads
        self.acknowledged_index = 0  # the mounts of all nodes have acknowledged the changes up to this index
        #: The shared leases, by inode. The value is the only session that may use the lease, or 0 if all may.
        self.shared: Final[BoundedMap[int, int]] = BoundedMap(_SHARED_MAX)
        self.alive: Final[set[int]] = set()  # sessions whose heartbeats travel with the next renewal
        self._store = resources.store
        self._clock = resources.clock
        self._awaited = awaited
        self._catch_up = Barrier(resources.replicator.confirm, resources.on_fatal, wait_max_s=TRUSTED_S)
        self._numbers = itertools.count(1)
        self._channels: dict[int, ChannelEnd] = {}
        self._callbacks: dict[int, Answered] = {}
        self._held: deque[link_pb2.LinkFrame] = deque()
        self._held_bytes = 0
        self._is_reading = True
        self._is_fetching = False
        self._renewed_s = self._renewal_sent_s = self._clock()
        link.start(self)

    @property
    def is_behind(self) -> bool:
        """Whether a frame from the leader is held until this node catches up."""
        return bool(self._held)

    @property
    def is_fresh(self) -> bool:
        """Whether the link's lease would outlast a lease that is granted now to an idle mount (`Stream.rests`)."""
        return self._clock() < self._renewed_s + LINK_AGE_S

    def is_trusted(self) -> bool:
        """Whether the link's lease is still valid, so that changes wait for this proxy. Closes the link if it has expired."""
        if self.link.is_open and self._clock() >= self._renewed_s + TRUSTED_S:
            _log.info("closing the link to the leader, because its renewal is late", is_behind=self.is_behind)
            self.link.close()
        return self.link.is_open

    def ask(self, answered: Answered, **item: Any) -> None:
        """Send a request to the leader, and call `answered` with its reply. The link must be open."""
        number = next(self._numbers)
        self._callbacks[number] = answered
        self.link.send(id=number, **item)

    def confirm(self, answered: Answered = lambda item: None) -> None:
        """Renew the link's lease."""
        self._renewal_sent_s = self._clock()
        if self.alive:
            self.link.send(alive=link_pb2.Numbers(numbers=self.alive))
            self.alive.clear()
        self.ask(partial(self._confirmed, self._renewal_sent_s, answered), confirm=link_pb2.Empty())

    def renew_if_due(self) -> None:
        if self._clock() >= self._renewal_sent_s + _RENEW_S:
            self.confirm()

    def _confirmed(self, sent_s: float, answered: Answered, item: link_pb2.LinkItem | None) -> None:
        if item is not None:
            # Count the lease from when the request was sent. Counted from a delayed answer, it could last longer here than the
            # leader assumes.
            self._renewed_s, self.term = max(self._renewed_s, sent_s), item.confirmed
        answered(item)

    def open(self, end: ChannelEnd) -> int:
        """Register a new channel, and return its number. Its first item must be `open`. The link must be open."""
        number = next(self._numbers)
        self._channels[number] = end
        return number

    def close_channel(self, number: int) -> None:
        if self._channels.pop(number, None) is not None:
            self.link.send(id=number, close=link_pb2.Empty())

    # --- LinkEnd ---

    def frame(self, frame: link_pb2.LinkFrame) -> None:
        self._held.append(frame)
        self._held_bytes += frame.ByteSize()
        self._deliver()

    def closed(self) -> None:
        self.shared.clear()
        self._held.clear()
        self._catch_up.close(ReplicationError("the link is closed"))
        channels, self._channels = self._channels, {}
        callbacks, self._callbacks = self._callbacks, {}
        for end in channels.values():
            end.cut_off()
        for answered in callbacks.values():
            answered(None)

    def _deliver(self) -> None:
        while self._held and self._held[0].index <= self._store.index_applied:
            frame = self._held.popleft()
            self._held_bytes -= frame.ByteSize()
            for item in frame.items:
                self._take(item)
        if self._is_reading != (self._held_bytes <= _HELD_BYTES_MAX):
            self._is_reading = not self._is_reading
            self.link.set_reading(reads=self._is_reading)
        # Ask for the commit index. Otherwise this follower would learn of the commit only with the next batch of entries.
        if self._held and not self._is_fetching:
            self._is_fetching = True
            self._catch_up.wait(self._fetched)

    def _fetched(self, error: ReplicationError | None) -> None:
        self._is_fetching = False
        if error is None:
            self._deliver()
        else:
            self.link.close()

    def _take(self, item: link_pb2.LinkItem) -> None:
        if item.HasField("frame"):
            if (end := self._channels.get(item.id)) is not None:
                end.frame(meta_pb2.ServerFrame.FromString(item.frame))
        elif item.HasField("awaited"):
            self._awaited(self, item.awaited)
        elif (answered := self._callbacks.pop(item.id, None)) is not None:
            self.acknowledged_index = max(self.acknowledged_index, item.acknowledged_index)
            answered(item)


class CurrentLink:
    """The link to the current leader, and the callbacks that wait while there is no link."""

    def __init__(self) -> None:
        self._uplink: Uplink | None = None
        self._waiting: dict[Stream | None, list[Callable[[], None]]] = {}
        self.replaced: Final = asyncio.Event()  # pulsed when there is a new link

    @property
    def acknowledged_index(self) -> int:
        return 0 if self._uplink is None else self._uplink.acknowledged_index

    def get(self) -> Uplink | None:
        return self._uplink if self._uplink is not None and self._uplink.is_trusted() else None

    def set(self, uplink: Uplink) -> None:
        self._uplink = uplink
        waiting, self._waiting = self._waiting, {}
        self.replaced.set()
        self.replaced.clear()
        for resume in itertools.chain.from_iterable(waiting.values()):
            resume()

    def wait(self, resume: Callable[[], None], stream: Stream | None = None) -> None:
        """Call `resume` when there is a new link, or some time after `stream` has ended."""
        self._waiting.setdefault(stream, []).append(resume)

    def drop_ended(self) -> None:
        """Resume the waiters whose streams have ended. Call this regularly while there is no link."""
        for stream in [waiter for waiter in self._waiting if waiter is not None and waiter.ending is not None]:
            for resume in self._waiting.pop(stream):
                resume()

    def confirm(self, done: Callable[[object], None]) -> None:
        """Renew the link and then call `done`. Unlike Replicator.confirm, this retries across failovers."""
        if (uplink := self.get()) is None:
            self.wait(partial(self.confirm, done))
        else:
            uplink.confirm(lambda item: self.confirm(done) if item is None else done(None))
