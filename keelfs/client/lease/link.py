"""The interface of the metadata client (session/meta_client.py) that leases need. Tests implement it without a stream."""

from __future__ import annotations

import asyncio
from typing import Protocol

from keelfs.client.session.attachment import Attachment
from keelfs.client.session.events import SessionEvents
from keelfs.client.session.id_ranges import IdRanges
from keelfs.client.session.server_time import ServerTime
from keelfs.client.session.session import Session
from keelfs.protos import meta_pb2 as pb


class Sending(Protocol):
    """The part of RequestSender (session/sender.py) that leases use. Requests reach the service in the order of the calls."""

    def send(
        self, request: pb.Request, *, change: bool, answer: asyncio.Future[pb.Response] | None = None
    ) -> asyncio.Future[pb.Response]: ...
    def write_back(self, request: pb.Request) -> asyncio.Future[pb.Response]: ...
    def flush(self) -> None: ...
    def release(self, ino: int) -> None: ...
    def send_frame(self, frame: pb.ClientFrame) -> None: ...


class SessionLink(Protocol):
    attachment: Attachment
    events: SessionEvents
    inode_ids: IdRanges
    session: Session
    time: ServerTime

    @property
    def sender(self) -> Sending: ...
    def forget_all(self) -> None: ...
