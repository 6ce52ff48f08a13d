"""The metadata client: one session with the metadata service. It joins these parts, and decides where a request goes.

    read(), change() --> LeaseRouter --> RequestSender --> frame --> the leader
                         (optional)            |                         |
            future <-------------------- Session <-- FrameReceiver <-- frame

    session.py     Session        the unanswered requests and the open inodes; no I/O
    sender.py      RequestSender  when queued requests go out as a frame
    receiver.py    FrameReceiver  answers and notifications; the lease on the caches; whether the stream is alive
    connector.py   Connector      a new stream when one ends; when the session is over
    dialer.py      Dialer         which node serves the session
    events.py      SessionEvents  how the rest of the client learns of all that

No change is lost between two streams, because `Session` keeps each change until it is answered.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import replace
from typing import Protocol, Self, TypedDict, Unpack

from keelfs.base.clock import Clock, LoopClock
from keelfs.base.errors import FsError
from keelfs.base.tasks import BackgroundTasks
from keelfs.client.session.attachment import Attachment
from keelfs.client.session.connector import Connector
from keelfs.client.session.dialer import Dialer
from keelfs.client.session.events import LOST, SessionEvents
from keelfs.client.session.held_inodes import HeldInodes, LossCheck
from keelfs.client.session.id_ranges import INODES, SLICES, IdRanges
from keelfs.client.session.placement import LEADER, Placement
from keelfs.client.session.receiver import FrameReceiver
from keelfs.client.session.sender import RequestSender
from keelfs.client.session.session import FrameLimits, Session
from keelfs.client.session.terms import Terms
from keelfs.client.session.timeouts import Timeouts
from keelfs.client.session.tls import ConnectionSecurity
from keelfs.client.session.visibility import Visibility
from keelfs.client.volume_url import Address, VolumeUrl
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.attr_layout import VERSION_SHIFT
from keelfs.protos.lease_times import LEASE_S


class WriteBack(Protocol):
    """The changes that the service has not answered yet. lease/journal.py implements and documents it."""

    @property
    def is_settled(self) -> bool: ...
    @property
    def has_loss(self) -> bool: ...
    def __len__(self) -> int: ...
    def settled(self, ino: int) -> asyncio.Future[None] | None: ...
    def cancelled(self, answer: asyncio.Future[pb.Response]) -> bool: ...


class LeaseRouter(Protocol):
    """Answers the requests that exclusive leases cover, and sends the others on. lease/router.py implements it."""

    @property
    def journal(self) -> WriteBack: ...

    @property
    def leased(self) -> Collection[int]:
        """The inodes that the leases cover."""

    @property
    def version(self) -> int:
        """An upper bound on the versions of all leased inodes."""

    def covers(self, ino: int) -> bool:
        """Whether a lease lets the mount open and change the inode by itself."""

    # MetaClient delegates to these methods. Most of them are documented in meta_api.py.
    def read(self, request: pb.Request) -> asyncio.Future[pb.Response]: ...
    def change(self, request: pb.Request) -> asyncio.Future[pb.Response]: ...
    def drained(self) -> asyncio.Future[None] | None: ...
    def commit_here(self, request: pb.Request) -> pb.Response | None: ...
    def closing(self, ino: int) -> asyncio.Future[None] | None: ...
    def is_ahead(self, ino: int) -> bool: ...
    def released(self, ino: int) -> None: ...
    def return_leases(self) -> None: ...
    def write_back_bytes(self, ino: int) -> int: ...

    # listeners of the session
    def reset(self, reason: str) -> None: ...
    def session_ended(self, error: FsError) -> None: ...
    def early_reply(self, frame: pb.ServerFrame) -> None: ...
    def frame_delivered(self, notifications: Sequence[pb.Notification]) -> None: ...


class ConnectOptions(TypedDict, total=False):
    """The keyword arguments of MetaClient."""

    access: ConnectionSecurity | None
    options: pb.Attach | None
    router: Callable[[MetaClient], LeaseRouter] | None
    node: str
    timeouts: Timeouts | None
    clock: Clock | None
    rng: random.Random | None


class Connect(Protocol):
    async def __call__(self, url: VolumeUrl, name: str, **options: Unpack[ConnectOptions]) -> MetaClient: ...


class MetaClient:
    """Implements MetaApi (meta_api.py), which documents the methods. Create it with `connect`."""

    def __init__(
        self,
        url: VolumeUrl,
        name: str,
        session: Session,
        *,
        access: ConnectionSecurity | None = None,
        options: pb.Attach | None = None,
        router: Callable[[MetaClient], LeaseRouter] | None = None,
        node: str = LEADER,
        timeouts: Timeouts | None = None,
        clock: Clock | None = None,
        rng: random.Random | None = None,
        held: HeldInodes | None = None,
    ) -> None:
        """Create a client that is not attached yet.

        `options` has fields to set in every Attach, such as `consistency`. The client takes exclusive leases only if `router`
        is given. `node` is the preferred node (Placement.preference). `held` comes from an earlier session.
        """
        access = access or ConnectionSecurity()
        timeouts = timeouts or Timeouts()
        clock = clock or LoopClock()
        self.url = url
        self.attachment = Attachment()
        self.events = events = SessionEvents()
        self.session = session
        self.sender = sender = RequestSender(session, clock, timeouts)
        placement = Placement(node, is_snapshot=url.may_name_snapshot)
        self.dialer = dialer = Dialer(url.addresses, self._attach_message, access, timeouts, placement)
        self.receiver = receiver = FrameReceiver(session, sender, dialer, events, clock)
        self.connector = Connector(url, session, dialer, sender, receiver, events, clock, rng or random.Random(), timeouts)
        self.time = receiver.time
        self.check_lease = receiver.check_lease  # bound directly, for speed: every request of the kernel calls it
        self.trusted_s = receiver.trusted_s
        self.inode_ids = IdRanges(self, INODES)
        self.slice_ids = IdRanges(self, SLICES)
        self._name = name
        self._make_router = router
        self._options = options or pb.Attach()
        self._timeouts = timeouts
        self._visibility = Visibility(session, sender)
        session.on_unacknowledged = self._visibility.unacknowledged
        # These listeners subscribe first, so that all others see the current attachment and leases (events.py).
        events.attached.subscribe(self._attached)
        events.session_ended.subscribe(self._session_ended)
        self._answers = BackgroundTasks()
        events.notification.subscribe(self._notified)
        self.held_inodes = held or HeldInodes()
        LossCheck(self.held_inodes, session, sender, events)
        self.router = None if router is None else router(self)
        if self.router is not None:
            session.on_cancelled = self.router.journal.cancelled
            events.needs_lease.subscribe(self._has_leases)
            events.reset.subscribe(self.router.reset)
            events.session_ended.subscribe(self.router.session_ended)
            events.early_reply.subscribe(self.router.early_reply)
            events.frame_delivered.subscribe(self.router.frame_delivered)

    @classmethod
    async def connect(
        cls, url: VolumeUrl, name: str, *, limits: FrameLimits | None = None, **options: Unpack[ConnectOptions]
    ) -> Self:
        """Attach to the volume with a new session. Raises ClientError with a complete message for the user."""
        client = cls(url, name, Session(limits or FrameLimits()), **options)
        await client.connector.start()
        return client

    async def connect_to_volume(self, volume: str, others: Iterable[Address], connect: Connect) -> MetaClient:
        """Attach to another volume of the cluster, with the same options. Raises ClientError.

        `others` has nodes of other Raft groups, in case this client's group is down.
        """
        dialer = self.dialer
        url = VolumeUrl(tuple(dict.fromkeys((*self.url.addresses, *dialer.placement.nodes, *others))), volume)
        node, access = dialer.placement.preference, replace(dialer.access, owns_note=False)
        return await connect(url, self._name, access=access, options=self._options, router=self._make_router, node=node)

    async def connect_for_user(self, uid: int, subdir: bytes, delegation: pb.Delegation) -> MetaClient:
        """Open a session without caches in the same volume, for a user's command. Raises ClientError."""
        placement, access = self.dialer.placement, replace(self.dialer.access, owns_note=False, session_files=None)
        nodes = filter(None, (placement.leader, self.dialer.current, *placement.nodes))
        url = VolumeUrl(tuple(dict.fromkeys(nodes)), self.url.volume, subdir)
        options = pb.Attach(consistency=self._options.consistency, transient=True, delegation=delegation)
        name = f"{self._name}, for a command of user {uid}"
        return await MetaClient.connect(url, name, access=access, options=options, timeouts=Timeouts(full_s=0.0, close_s=1.0))

    async def close(self) -> None:
        """End the session. Requests that stay unanswered for `close_s` fail with EIO."""
        self.events.notification.unsubscribe(self._notified)
        self._answers.cancel()
        if (router := self.router) is not None:
            router.return_leases()
        await self.connector.close(lambda: router is not None and not len(router.journal))

    def _notified(self, notification: pb.Notification) -> None:
        if number := notification.reads_wanted.number:
            self._answers.start(self._report_reads(number), "reporting reads")

    async def _report_reads(self, number: int) -> None:
        """Answer ReadsWanted. The leader does not ask twice, so this goes on until it succeeds."""
        while True:
            try:
                await asyncio.gather(*self.events.reads_wanted.ask())
                await self.change(pb.Request(note_reads=pb.NoteReads(), reads_reported=number))
            except FsError:
                await asyncio.sleep(LEASE_S)
            else:
                return

    async def __aenter__(self) -> None:
        pass

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @property
    def root(self) -> int:
        return self.attachment.root

    @property
    def settings(self) -> VolumeSettings:
        return self.attachment.settings

    @property
    def terms(self) -> Terms:
        return self.attachment.terms

    @property
    def session_id(self) -> int:
        return self.session.id

    @property
    def connected(self) -> bool:
        return self.receiver.connected

    # requests

    def read(self, request: pb.Request) -> asyncio.Future[pb.Response]:
        # The session refuses a request for a lost inode. A lease might answer it from a new inode with that number.
        if self.router is None or (self.held_inodes.has_lost and self.held_inodes.names_lost(request)):
            return self.sender.submit(request, False, self._timeouts.read_s)
        if self.attachment.terms.squash:  # map the user here, so that a local answer matches the server's
            self.attachment.terms.map_user(request, change=False)
        return self.router.read(request)

    def change(self, request: pb.Request) -> asyncio.Future[pb.Response]:
        if self.router is None or (self.held_inodes.has_lost and self.held_inodes.names_lost(request)):
            return self.sender.submit(request, True, self._timeouts.change_s)
        if self.attachment.terms.squash:
            self.attachment.terms.map_user(request, change=True)
        return self.router.change(request)

    def visible(self, ino: int) -> Awaitable[None] | None:
        return self._visibility.visible(ino)

    def report_writers(self, writers: pb.Writers) -> None:
        self.sender.send_frame(pb.ClientFrame(writers=writers))

    def reported(self, ino: int) -> asyncio.Future[pb.Response] | None:
        # A report ends with its stream. Under a lease, another mount's open waits for this stream anyway.
        if not self.connected or self.is_leased(ino):
            return None
        # The leader answers this at once, because no change has the seq 0.
        answer = self.sender.submit(pb.Request(await_acknowledged=pb.AwaitAcknowledged()), False, None)
        answer.add_done_callback(asyncio.Future.exception)  # it fails only with the session
        return answer

    def hold(self, ino: int) -> None:
        self.session.hold(ino)

    def release(self, ino: int) -> None:
        self.sender.release(ino)
        if self.router is not None and not self.session.is_open(ino):
            self.router.released(ino)

    def make_conditional(self, versions: dict[int, int]) -> None:
        """Make commits of these files fail if another mount has written the file since the given version.

        `versions` maps inodes to versions. With version 0, the commits always fail.
        """
        # A file that was leased has a local version, but the service has given the same changes higher versions. So raise each
        # version to at least the router's. Otherwise the mount's own changes would look like a conflict.
        min_version = 0 if self.router is None else self.router.version
        conditions: dict[int, int] = {}
        for ino, version in versions.items():
            seen_version = max(version, min_version) if version else 0
            conditions[ino] = max(seen_version >> VERSION_SHIFT, 1)  # 0 would mean no condition
        self.session.make_conditional(conditions)

    def forget_all(self) -> None:
        """Drop all caches and leases, because they show changes that the service does not have."""
        self.connector.reconnect("the caches show changes that were set aside")
        self.events.reset.emit(LOST)

    # exclusive leases. Without a router there are none, and a change is durable as soon as it is answered.

    def is_ahead(self, ino: int) -> bool:
        return self.router is not None and self.router.is_ahead(ino)

    def is_leased(self, ino: int) -> bool:
        held = self.held_inodes
        return self.router is not None and self.router.covers(ino) and not (held.has_lost and held.is_lost(ino))

    def settled(self, ino: int = 0) -> asyncio.Future[None] | None:
        return None if self.router is None else self.router.journal.settled(ino)

    def drained(self) -> asyncio.Future[None] | None:
        return None if self.router is None else self.router.drained()

    def closing(self, ino: int) -> asyncio.Future[None] | None:
        return None if self.router is None else self.router.closing(ino)

    def commit_here(self, request: pb.Request) -> pb.Response | None:
        """Apply a commit under a lease, without waiting. Return None if it would wait or is refused; then use `change`."""
        if self.attachment.terms.squash:
            self.attachment.terms.map_user(request, change=True)
        return None if self.router is None else self.router.commit_here(request)

    def write_back_bytes(self, ino: int) -> int:
        """Return how many bytes of data a commit of this file may carry, to be uploaded in the background."""
        return 0 if self.router is None else self.router.write_back_bytes(ino)

    # callbacks for the client's components

    def _attach_message(self) -> pb.Attach:
        attach = self.session.attach(self.url.volume, self.url.subdir, self._name)
        attach.leases = self.router is not None
        attach.absent_ms = int(self.receiver.absent_s() * 1000) if attach.position else 0
        attach.MergeFrom(self._options)
        return attach

    def _has_leases(self) -> bool:
        return self.router is not None and bool(self.router.leased)

    def _attached(self, attachment: Attachment) -> None:
        self.attachment, self.held_inodes.root = attachment, attachment.root

    def _session_ended(self, error: FsError) -> None:
        self.inode_ids.clear()
        self.slice_ids.clear()
