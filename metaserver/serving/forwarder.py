"""The role of a proxy or a mirror (role.py): requests that it cannot answer are forwarded to the leader or the source."""

from __future__ import annotations

from functools import partial
from typing import Final

from keelfs.core.model import Inode, Volume
from keelfs.metaserver.access.caller import RemoteCaller
from keelfs.metaserver.access.permit import Permit
from keelfs.metaserver.replica.read_barrier import Barrier
from keelfs.metaserver.serving.renewals import Renewals
from keelfs.metaserver.serving.requests import Requests
from keelfs.metaserver.serving.session_tables import SessionTables
from keelfs.metaserver.session.forwarding import Forwarded, Forwarding
from keelfs.metaserver.session.sessions import LiveSession
from keelfs.metaserver.session.streams import Stream
from keelfs.protocol import wire
from keelfs.protos import meta_pb2


class Forwarder:
    """Implements ServingRole. `requests` executes the requests that are not forwarded."""

    is_full = False  # it queues no changes
    has_all_changes = False

    def __init__(self, tables: SessionTables, forwarding: Forwarding, barrier: Barrier | None, requests: Requests) -> None:
        self.barrier: Final = barrier
        self._forwarded = tables.forwarded
        self._forwarding = forwarding
        self._requests = requests
        self._renewals = Renewals(barrier, tables.streams.ending_of)

    async def wait_for_capacity(self) -> None: ...
    async def wait_for_path(self, volume: Volume, path: bytes) -> None: ...

    async def open(self, attach: meta_pb2.Attach, permit: Permit, connected: RemoteCaller) -> Forwarded | None:
        return await self._forwarding.open(attach, permit, connected)

    def on_local_session(self, session: LiveSession, attach: meta_pb2.Attach) -> None:
        self._forwarding.on_local_session(session, attach)

    def abandon(self, forwarded: Forwarded | None) -> None:
        if forwarded is not None:
            self._forwarding.on_stream_ended(forwarded)

    def prepare(self, stream: Stream, attach: meta_pb2.Attach, forwarded: Forwarded | None) -> None:
        if forwarded is not None:
            forwarded.amend(stream.frame.attached)

    def join(self, stream: Stream, forwarded: Forwarded | None) -> None:
        if forwarded is not None:
            self._forwarded[stream] = forwarded
            forwarded.join(stream)

    def on_stream_ended(self, stream: Stream) -> None:
        self.abandon(self._forwarded.pop(stream, None))

    def reattached(self, session: int) -> None:
        self._forwarding.reattached(session)

    def is_leased_elsewhere(self, stream: Stream, inode: Inode) -> bool:
        return False

    def forwards(self, stream: Stream) -> bool:
        return stream in self._forwarded

    def on_client_frame(self, stream: Stream, frame: meta_pb2.ClientFrame) -> None:
        if (forwarded := self._forwarded.get(stream)) is not None:
            forwarded.on_client_frame(frame)

    def renew(self, stream: Stream) -> None:
        if (forwarded := self._forwarded.get(stream)) is None or not forwarded.renew(stream):
            self._renewals.ask(stream)

    def route(self, session: LiveSession, stream: Stream, frame: meta_pb2.ClientFrame, requests: list[bytes]) -> None:
        """Forward a frame's requests or execute them here. A long frame takes several steps."""
        if (forwarded := self._forwarded.get(stream)) is not None:
            count = wire.decodable_together(requests)
            if rest := requests[count:]:
                # `detach` moves to the last part, or the session would close before its remaining requests arrive.
                rest_frame = meta_pb2.ClientFrame(acked_seq=frame.acked_seq, detach=frame.detach)
                frame.detach = False
                stream.lane.interrupt(partial(self.route, session, stream, rest_frame, rest))
            requests = forwarded.forward(frame, requests[:count])
        if requests:
            self._requests.execute(session, stream, requests)
