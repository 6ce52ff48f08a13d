"""The leader's end of a link to a proxy.

Each mount of the proxy has a channel, and through it an ordinary stream here, with its own grant and limits. But the leader
sends it no invalidations. For those, all mounts of the proxy in one volume count as one large mount: a watcher. A change that
concerns a watcher waits until the proxy has applied it, and the proxy's mounts have dropped the old state.

The link has a lease like a mount's. It outlasts the link, because the proxy may not have noticed the end.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from keelfs.base.clock import Alarm
from keelfs.base.log import get_logger
from keelfs.base.tasks import BackgroundTasks
from keelfs.core import footprint
from keelfs.core.errors import CorruptState
from keelfs.metaserver.access.caller import RemoteCaller
from keelfs.metaserver.lease.table import LeaseTable
from keelfs.metaserver.limits.throttle import Throttle
from keelfs.metaserver.proxy.link import HELD_FRAME_BYTES, Outlet, ProxyLink, caller_of
from keelfs.metaserver.replica.read_barrier import Barrier
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.serving.session_streams import SessionStreams
from keelfs.metaserver.serving.session_tables import SessionTables
from keelfs.metaserver.session.endings import GONE, Ending
from keelfs.metaserver.session.outbox import Exclusive
from keelfs.metaserver.session.sessions import LiveSession
from keelfs.metaserver.session.streams import Stream, StreamBudget
from keelfs.metaserver.session.turns import UNLIMITED, Share
from keelfs.protos import link_pb2
from keelfs.protos.lease_times import LEASE_S
from keelfs.raft.answers import settle
from keelfs.raft.errors import ReplicationError

_log = get_logger(__name__)

#: A link's lease is extended by this much more than needed, so that not every frame has to visit every watcher.
_AHEAD_S: Final = 0.25


@dataclass(frozen=True, slots=True)
class Downlinks:
    """The links of one leadership, and the tables that they use."""

    resources: ServerResources
    stream_handler: SessionStreams
    tables: SessionTables
    leases: LeaseTable
    barrier: Barrier
    links: set[ProxyLink] = field(default_factory=set)
    watchers: set[Stream] = field(default_factory=set)
    tasks: BackgroundTasks = field(default_factory=BackgroundTasks)
    #: In place of the watchers' sessions. No real one is negative.
    numbers: itertools.count[int] = field(default_factory=lambda: itertools.count(-1, -1))

    def admits(self, caller: RemoteCaller) -> bool:
        """Whether the caller is a node of this cluster, with a certificate that is still valid."""
        return self.resources.policy.is_own_node(caller)

    def accept(self, transport: asyncio.Transport, caller: RemoteCaller, on_gone: Callable[[], None]) -> ProxyLink:
        """Take over the connection of a caller that is admitted. `on_gone` is called when it has closed."""
        link = ProxyLink(self.resources.on_fatal, lambda: self.resources.store.index_applied, on_gone)
        link.accept(transport)
        link.start(_Downlink(self, link, caller))
        self.links.add(link)
        return link

    async def applied(self) -> None:
        """Return when every proxy has applied what this node has, or has lost its lease."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        # Positive, like the seq of a session. The proxy knows no such change, so it answers when it gets here.
        seq = -next(self.tables.acknowledgements.own_seqs)
        self.tables.acknowledgements.notified(0, seq, self.watchers)
        self.tables.acknowledgements.answer(0, seq, partial(settle, done, None))
        await done

    def close(self) -> None:
        """Call this before the streams end. Then the proxies keep their mounts for the next leader."""
        for link in tuple(self.links):
            link.close()


class _Watcher(Stream):
    """Stands for all mounts of a proxy in one volume. The proxy makes their invalidations itself, from the log."""

    def __init__(self, leader: Downlinks, link: ProxyLink, volume: int) -> None:
        budget = StreamBudget(Share(leader.resources.clock, UNLIMITED))
        super().__init__(volume, next(leader.numbers), budget, Throttle(), in_flight_max=0, on_error=lambda *_: None)
        self.acknowledges = self.cached_opens = True
        self._link = link

    def awaited(self, session: int, seq: int, exclusive: Exclusive | None) -> None:
        inodes, worth = exclusive or ((), 0)
        self._link.send(
            awaited=link_pb2.Change(volume=self.volume, session=session, seq=seq, exclusive=inodes, refill_max=worth)
        )

    def end(self, ending: Ending) -> None:
        """Do nothing: one slow mount must not cost all others their link. The proxy ends that mount's stream."""


class _Downlink:
    """Implements LinkEnd."""

    def __init__(self, leader: Downlinks, link: ProxyLink, caller: RemoteCaller) -> None:
        self._leader = leader
        self._tables = leader.tables
        self._link = link
        self._caller = caller
        self._clock = leader.resources.clock
        self._lease_ends_s = 0.0
        self._vouched: list[LiveSession] = []
        self._silence = Alarm(self._close_if_silent)
        self._silence.set(LEASE_S)
        self._channels: dict[int, _Channel] = {}
        self._watchers: dict[int, _Watcher] = {}  # by volume
        self._of_volumes: dict[int, _Watcher] = {}  # by volume: second ones, which watch all of it after a failover

    def frame(self, frame: link_pb2.LinkFrame) -> None:
        if (ends_s := self._clock() + LEASE_S) > self._lease_ends_s:
            self._lease_ends_s = ends_s + _AHEAD_S
            for watcher in (*self._watchers.values(), *self._of_volumes.values()):
                watcher.lease_ends_s = self._lease_ends_s
        for item in frame.items:
            if self._link.is_open and (handle := _ITEMS.get(item.WhichOneof("what") or "")) is not None:
                handle(self, item)

    def _close_if_silent(self) -> None:
        """Close the link once its lease is over: the proxy has given it up, and TCP may need hours to notice."""
        if (left_s := self._lease_ends_s - self._clock()) > 0:
            self._silence.set(left_s)
        else:
            self._link.close()

    def closed(self) -> None:
        self._silence.close()
        self._leader.links.discard(self._link)
        served = [*(one.session for one in self._channels.values()), *(one for one in self._vouched if one.is_vouched)]
        for session in filter(None, served):
            self._tables.sessions.cut_off(session)
        if served:
            _log.info("the link to a proxy has closed", node=self._caller.name, mounts=len(served))
        for channel in tuple(self._channels.values()):
            channel.close()
        for watcher in (*self._watchers.values(), *self._of_volumes.values()):
            asyncio.get_running_loop().call_later(max(self._lease_ends_s - self._clock(), 0), self._forget, watcher)

    # --- channels ---

    def open(self, item: link_pb2.LinkItem) -> None:
        self._channels[item.id] = channel = _Channel(self._leader, self._link, item.id, self._channels)
        self._leader.tasks.start(channel.attach(item.open, caller_of(item.open), self._watcher_of))

    def take(self, item: link_pb2.LinkItem) -> None:
        if (channel := self._channels.get(item.id)) is not None:
            channel.take(item.frame)

    def close(self, item: link_pb2.LinkItem) -> None:
        if (channel := self._channels.get(item.id)) is not None:
            channel.close()

    def alive(self, item: link_pb2.LinkItem) -> None:
        for session in filter(None, map(self._tables.sessions.get, item.alive.numbers)):
            self._tables.sessions.spoke(session)

    # --- the link's lease ---

    def confirm(self, item: link_pb2.LinkItem) -> None:
        self._leader.barrier.wait(partial(self._confirmed, item.id))

    def _confirmed(self, number: int, error: ReplicationError | None) -> None:
        if error is None and self._leader.admits(self._caller):
            self._answer(number, confirmed=self._leader.resources.replicator.status().term)
        else:
            self._link.close()

    def _answer(self, number: int, **answer: Any) -> None:
        self._link.send(id=number, acknowledged_index=max(self._tables.acknowledgements.acknowledged_index, 0), **answer)

    def vouch(self, item: link_pb2.LinkItem) -> None:
        """These sessions hold nothing, so the grace period of this new leader need not wait for them."""
        for session in filter(None, map(self._tables.sessions.get, item.vouch.numbers)):
            if session.awaited and not session.is_vouched:  # one that has attached since answers for itself
                session.is_vouched = True
                self._vouched.append(session)
                self._leader.leases.drop_session(session.id)

    # --- watches ---

    def share(self, item: link_pb2.LinkItem) -> None:
        """Answer a proxy's request for shared leases. Prefetch the inodes first, which may be only on disk here."""
        resources, read = self._leader.resources, partial(footprint.find_all, numbers=list(item.share.inodes))
        if item.share.index > resources.store.index_applied:  # a follower can apply a long entry sooner than the leader
            self._leader.barrier.wait(
                lambda error: self.share(item) if error is None and self._link.is_open else self._link.close()
            )
        elif resources.prefetcher.is_on and resources.prefetcher.would_block(partial(read, resources.store)):
            resources.prefetcher.prefetch(self, [read]).add_done_callback(lambda _: self._share(item))
        else:
            self._share(item)

    def _share(self, item: link_pb2.LinkItem) -> None:
        """Grant shared leases, when no other session holds the inodes exclusively."""
        m, leases = item.share, self._leader.leases
        held: list[int] = []
        with contextlib.suppress(CorruptState):  # serving the read will report the corruption
            held += [
                ino for one in footprint.find_all(self._leader.resources.store, list(m.inodes)) for ino in leases.covering(one)
            ]
        if wanted := leases.grace(m.volume, m.session) or leases.in_the_way(m.session, held):
            leases.wait(wanted, partial(self._share, item))
            return
        watcher = self._watcher_of(m.volume)
        for ino in m.inodes:
            self._tables.interest.saw_listing(watcher, ino)
        is_private = leases.is_late(m.session) or any(leases.holds(m.session, ino) for ino in held)
        answer = partial(self._answer, item.id, shared=link_pb2.Shared(is_private=is_private))
        self._tables.acknowledgements.when_acknowledged(None, [(subject.ino, subject.name) for subject in m.shown], answer)

    def acknowledged(self, item: link_pb2.LinkItem) -> None:
        m = item.acknowledged
        for watcher in filter(None, (self._watchers.get(m.volume), self._of_volumes.get(m.volume))):
            self._tables.acknowledgements.acknowledge_change(watcher, m.session, m.seq, holds_follow=m.holds_follow)

    def presume(self, item: link_pb2.LinkItem) -> None:
        """Keep these files for a lease period, in which the session's Opens arrive. `open_files.presume` returns the undo."""
        for ino in item.presume.inodes:
            asyncio.get_running_loop().call_later(LEASE_S, self._tables.open_files.presume(ino, (item.presume.session,)))

    def watch_volumes(self, item: link_pb2.LinkItem) -> None:
        wanted = set(item.watch_volumes.numbers)
        for volume in wanted - self._of_volumes.keys():
            self._of_volumes[volume] = self._new_watcher(volume, everything=True)
        for volume in self._of_volumes.keys() - wanted:
            self._forget(self._of_volumes.pop(volume))

    def _watcher_of(self, volume: int) -> Stream:
        if volume not in self._watchers:
            self._watchers[volume] = self._new_watcher(volume)
        return self._watchers[volume]

    def _new_watcher(self, volume: int, *, everything: bool = False) -> _Watcher:
        watcher = _Watcher(self._leader, self._link, volume)
        watcher.lease_ends_s = self._lease_ends_s
        if self._link.is_open:
            self._tables.interest.join_proxy(watcher, everything=everything)
            self._leader.watchers.add(watcher)
        return watcher

    def _forget(self, watcher: _Watcher) -> None:
        self._leader.watchers.discard(watcher)
        self._tables.interest.leave(watcher)
        self._tables.acknowledgements.leave(watcher)


_ITEMS: Final[dict[str, Callable[[_Downlink, link_pb2.LinkItem], None]]] = {
    "frame": _Downlink.take,
    "open": _Downlink.open,
    "close": _Downlink.close,
    "alive": _Downlink.alive,
    "confirm": _Downlink.confirm,
    "share": _Downlink.share,
    "acknowledged": _Downlink.acknowledged,
    "presume": _Downlink.presume,
    "watch_volumes": _Downlink.watch_volumes,
    "vouch": _Downlink.vouch,
}


class _Channel:
    """What a connection is for a mount at the leader itself (port/client_port.py). It takes itself out of `channels`."""

    def __init__(self, leader: Downlinks, link: ProxyLink, number: int, channels: dict[int, _Channel]) -> None:
        self._streams = leader.stream_handler
        self._tasks = leader.tasks
        self._link = link
        self._number = number
        self._channels = channels
        self._attached: tuple[LiveSession, Stream] | None = None
        self._outlet: Outlet  # since the attach
        self._held: deque[bytes] = deque()  # frames that wait until there is room
        self._held_bytes = 0
        self._is_waiting = False
        self._flush_due = False

    @property
    def session(self) -> LiveSession | None:
        return self._attached[0] if self._attached is not None else None

    @property
    def _is_open(self) -> bool:
        return self._channels.get(self._number) is self

    async def attach(self, opening: link_pb2.Open, caller: RemoteCaller, watcher_of: Callable[[int], Stream]) -> None:
        begun = await self._streams.begin(opening.frame, caller, watcher_of)
        if isinstance(begun, Ending):
            self._link.send(id=self._number, frame=begun.frame())
            self.close()
            return
        self._attached = _, stream = begun
        self._outlet = Outlet(self._link, self._number, stream.lane)
        stream.wake, stream.lane.on_shed, stream.proxy = self._wake, partial(self._on_shed, stream), opening.node
        if self._is_open:
            self._flush()
        else:
            self.close()

    def take(self, raw: bytes) -> None:
        self._held.append(raw)
        self._held_bytes += len(raw) + HELD_FRAME_BYTES
        self._take_held()

    def _take_held(self) -> None:
        if self._attached is None:
            return
        session, stream = self._attached
        while self._held and not self._is_waiting:
            raw = self._held.popleft()
            self._held_bytes -= len(raw) + HELD_FRAME_BYTES
            self._streams.take(session, stream, raw)
            if self._streams.busy(stream):
                self._is_waiting = True
                self._tasks.start(self._until_ready(stream))
        stream.lane.buffer(self._held_bytes)  # beyond its identity's limit, this ends the stream

    async def _until_ready(self, stream: Stream) -> None:
        await self._streams.wait_for_capacity(stream)
        self._is_waiting = False
        self._take_held()

    def _on_shed(self, stream: Stream) -> None:
        """Drop the queued frames, and send the stream's last frame, which may be among them. The proxy ignores a repeat."""
        assert stream.ending is not None
        self._outlet.clear()
        self._link.send(id=self._number, frame=stream.ending.frame())

    def _wake(self) -> None:
        if not self._flush_due:
            self._flush_due = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_due = False
        if self._attached is None:
            return
        _, stream = self._attached
        self._outlet.send(*stream.gather())
        stream.relieve()
        if stream.ending is not None:
            self._outlet.send(stream.ending.frame())
            self.close()

    def close(self) -> None:
        """Close the channel and end its stream. An attach continues, because its session may be in the log already."""
        if self._is_open:
            del self._channels[self._number]
        self._held.clear()
        attached, self._attached = self._attached, None
        if attached is not None:
            session, stream = attached
            stream.drop_unsent()
            stream.lane.buffer(0)
            stream.end(GONE)
            self._streams.leave(session, stream)
