"""The leader's end of a link to a proxy.

Each mount of the proxy has a *channel* within the link. The leader serves the channel as an ordinary stream, with its own grant
and limits, but sends no invalidations on it. For invalidations, all mounts of the proxy in one volume count as one large mount,
the *watcher*. A change that concerns a watcher waits until the proxy has applied the change, and the proxy's mounts have
dropped the old state.

The link has a lease, like a mount. The lease outlasts the connection, because the proxy might not notice the disconnect
at once.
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
    #: Session numbers for the watchers. They are negative, so they cannot collide with real sessions.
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

    async def wait_until_applied(self) -> None:
        """Wait until every proxy has applied all entries that this node has applied, or has lost its lease."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        # Send a dummy change for the proxies to acknowledge. Its seq is positive, so a proxy treats it as a session's change.
        # The proxy finds no such change pending, and so acknowledges as soon as it has applied this frame's index.
        seq = -next(self.tables.acknowledgements.own_seqs)
        self.tables.acknowledgements.add_change(0, seq, self.watchers)
        self.tables.acknowledgements.answer(0, seq, partial(settle, done, None))
        await done

    def close(self) -> None:
        """Close all links. Call this before ending the streams, so that the proxies keep their mounts for the next leader."""
        for link in tuple(self.links):
            link.close()


class _Watcher(Stream):
    """Represents all mounts of a proxy in one volume. The proxy derives their invalidations from the log itself."""

    def __init__(self, leader: Downlinks, link: ProxyLink, volume: int) -> None:
        budget = StreamBudget(Share(leader.resources.clock, UNLIMITED))
        super().__init__(volume, next(leader.numbers), budget, Throttle(), in_flight_max=0, on_error=lambda *_: None)
        self.acknowledges = self.cached_opens = True
        self._link = link

    def on_awaited(self, session: int, seq: int, exclusive: Exclusive | None) -> None:
        inodes, refill_max = exclusive or ((), 0)
        self._link.send(
            awaited=link_pb2.Change(volume=self.volume, session=session, seq=seq, exclusive=inodes, refill_max=refill_max)
        )

    def end(self, ending: Ending) -> None:
        """Do nothing, so that one slow mount cannot close the link for all others. The proxy ends that mount's stream."""


class _Downlink:
    """Handles the items that one proxy sends to the leader. Implements LinkEnd."""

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
        self._whole_volume_watchers: dict[int, _Watcher] = {}  # by volume; used after a failover

    def frame(self, frame: link_pb2.LinkFrame) -> None:
        if (ends_s := self._clock() + LEASE_S) > self._lease_ends_s:
            self._lease_ends_s = ends_s + _AHEAD_S
            for watcher in (*self._watchers.values(), *self._whole_volume_watchers.values()):
                watcher.lease_ends_s = self._lease_ends_s
        for item in frame.items:
            if self._link.is_open and (handle := _ITEMS.get(item.WhichOneof("what") or "")) is not None:
                handle(self, item)

    def _close_if_silent(self) -> None:
        """Close the link once its lease has expired. The proxy no longer uses it then, but TCP may take hours to notice."""
        if (remaining_s := self._lease_ends_s - self._clock()) > 0:
            self._silence.set(remaining_s)
        else:
            self._link.close()

    def closed(self) -> None:
        self._silence.close()
        self._leader.links.discard(self._link)
        served = [channel.session for channel in self._channels.values()]
        served += [session for session in self._vouched if session.is_vouched]
        for session in filter(None, served):
            self._tables.sessions.cut_off(session)
        if served:
            _log.info("the link to a proxy has closed", node=self._caller.name, mounts=len(served))
        for channel in tuple(self._channels.values()):
            channel.close()
        # Keep the watchers until the lease expires. The proxy's mounts may use their caches until then, so changes must still
        # wait.
        for watcher in (*self._watchers.values(), *self._whole_volume_watchers.values()):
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
            self._tables.sessions.record_contact(session)

    # --- the link's lease ---

    def confirm(self, item: link_pb2.LinkItem) -> None:
        # Confirm the leadership with a majority first. A deposed leader would otherwise extend a lease that its successor does
        # not know about.
        self._leader.barrier.wait(partial(self._confirmed, item.id))

    def _confirmed(self, number: int, error: ReplicationError | None) -> None:
        if error is None and self._leader.admits(self._caller):
            self._answer(number, confirmed=self._leader.resources.replicator.status().term)
        else:
            self._link.close()

    def _answer(self, number: int, **answer: Any) -> None:
        self._link.send(id=number, acknowledged_index=max(self._tables.acknowledgements.acknowledged_index, 0), **answer)

    def vouch(self, item: link_pb2.LinkItem) -> None:
        """Accept the proxy's report that these sessions hold no exclusive leases, so the grace period can ignore them."""
        for session in filter(None, map(self._tables.sessions.get, item.vouch.numbers)):
            # A session that has attached meanwhile reports its leases itself.
            if session.awaited and not session.is_vouched:
                session.is_vouched = True
                self._vouched.append(session)
                self._leader.leases.drop_session(session.id)

    # --- watches ---

    def share(self, item: link_pb2.LinkItem) -> None:
        """Answer a proxy's request for shared leases. Prefetch the inodes first, which may be only on disk here."""
        resources = self._leader.resources
        read = partial(footprint.find_all, numbers=list(item.share.inodes))
        # The proxy is ahead, since a follower can apply a long entry sooner than the leader. Catch up, and then retry.
        if item.share.index > resources.store.index_applied:
            self._leader.barrier.wait(
                lambda error: self.share(item) if error is None and self._link.is_open else self._link.close()
            )
        elif resources.prefetcher.is_on and resources.prefetcher.would_block(partial(read, resources.store)):
            resources.prefetcher.prefetch(self, [read]).add_done_callback(lambda _: self._share(item))
        else:
            self._share(item)

    def _share(self, item: link_pb2.LinkItem) -> None:
        """Grant shared leases, after recalling other sessions' exclusive leases on the inodes (invariant L9)."""
        request, leases = item.share, self._leader.leases
        leased_directories: list[int] = []
        with contextlib.suppress(CorruptState):  # serving the read will report the corruption
            leased_directories += [
                ino
                for inode in footprint.find_all(self._leader.resources.store, list(request.inodes))
                for ino in leases.covering(inode)
            ]
        if recalls := leases.grace(request.volume, request.session) or leases.conflicting_recalls(
            request.session, leased_directories
        ):
            leases.wait(recalls, partial(self._share, item))
            return
        watcher = self._watcher_of(request.volume)
        for ino in request.inodes:
            self._tables.interest.saw_listing(watcher, ino)
        # If the requesting session may have unsent changes here, only that session may use the shared lease. Reads of the
        # proxy's other mounts must come back to the leader, or they would skip the recall.
        is_private = leases.is_late(request.session) or any(leases.holds(request.session, ino) for ino in leased_directories)
        answer = partial(self._answer, item.id, shared=link_pb2.Shared(is_private=is_private))
        self._tables.acknowledgements.when_acknowledged(
            None, [(subject.ino, subject.name) for subject in request.shown], answer
        )

    def acknowledged(self, item: link_pb2.LinkItem) -> None:
        acknowledgement = item.acknowledged
        volume = acknowledgement.volume
        for watcher in filter(None, (self._watchers.get(volume), self._whole_volume_watchers.get(volume))):
            self._tables.acknowledgements.acknowledge_change(
                watcher, acknowledgement.session, acknowledgement.seq, holds_follow=acknowledgement.holds_follow
            )

    def presume(self, item: link_pb2.LinkItem) -> None:
        """Treat these files as open for one lease period, which gives the session's Opens time to arrive."""
        for ino in item.presume.inodes:
            undo = self._tables.open_files.presume(ino, (item.presume.session,))
            asyncio.get_running_loop().call_later(LEASE_S, undo)

    def watch_volumes(self, item: link_pb2.LinkItem) -> None:
        volumes = set(item.watch_volumes.numbers)
        for volume in volumes - self._whole_volume_watchers.keys():
            self._whole_volume_watchers[volume] = self._new_watcher(volume, everything=True)
        for volume in self._whole_volume_watchers.keys() - volumes:
            self._forget(self._whole_volume_watchers.pop(volume))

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
    """The leader's end of one mount's channel, which takes the place of a direct connection (port/client_port.py).

    It removes itself from `channels` when it closes.
    """

    def __init__(self, leader: Downlinks, link: ProxyLink, number: int, channels: dict[int, _Channel]) -> None:
        self._streams = leader.stream_handler
        self._tasks = leader.tasks
        self._link = link
        self._number = number
        self._channels = channels
        self._attached: tuple[LiveSession, Stream] | None = None
        self._outlet: Outlet  # set by `attach`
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
        outcome = await self._streams.begin(opening.frame, caller, watcher_of)
        if isinstance(outcome, Ending):
            self._link.send(id=self._number, frame=outcome.frame())
            self.close()
            return
        self._attached = _, stream = outcome
        self._outlet = Outlet(self._link, self._number, stream.lane)
        stream.wake = self._wake
        stream.lane.on_shed = partial(self._on_shed, stream)
        stream.proxy = opening.node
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
        stream.lane.buffer(self._held_bytes)  # ends the stream if its identity exceeds the memory limit

    async def _until_ready(self, stream: Stream) -> None:
        await self._streams.wait_for_capacity(stream)
        self._is_waiting = False
        self._take_held()

    def _on_shed(self, stream: Stream) -> None:
        """Drop the queued frames of a stream that was ended to free memory, and send its final frame.

        The final frame is sent here because it may have been among the dropped ones. If it arrives twice, the proxy ignores it.
        """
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
        """Close the channel and end its stream. A running attach is not cancelled, since its session may be in the log."""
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
