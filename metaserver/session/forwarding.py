"""Interfaces for serving a mount whose session is elsewhere: at a mirror's source (mirror/), or at the leader (proxy/)."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Protocol

from keelfs.core import footprint
from keelfs.core.errors import CorruptState
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.access.caller import RemoteCaller
from keelfs.metaserver.access.permit import Permit
from keelfs.metaserver.replica.read_barrier import ReadBarrier
from keelfs.metaserver.session.cache_interest import CacheInterest
from keelfs.metaserver.session.sessions import LiveSession
from keelfs.metaserver.session.streams import Stream
from keelfs.protocol import wire
from keelfs.protos import meta_pb2


class Forwarded(Protocol):
    """A mount whose session is forwarded, for the lifetime of its stream at this node."""

    @property
    def session(self) -> LiveSession: ...

    @property
    def barrier(self) -> ReadBarrier | None:
        """The barrier that the mount's reads wait for, in place of this node's barrier."""

    def amend(self, attached: meta_pb2.Attached) -> None:
        """Update `attached` with the answer from the leader or the source."""

    def join(self, stream: Stream) -> None:
        """Set the mount's stream, and start forwarding."""

    def on_client_frame(self, frame: meta_pb2.ClientFrame) -> None:
        """Called as soon as a frame arrives, without waiting for the turn of the stream's identity."""

    def renew(self, stream: Stream) -> bool:
        """Handle the mount's request to renew its lease. Returns False if the caller must grant the renewal locally."""

    def forward(self, frame: meta_pb2.ClientFrame, requests: Sequence[bytes]) -> list[bytes]:
        """Forward the parts of a frame and of `requests` that the leader or the source must handle.

        Returns the requests that this node must answer. Raises FrameError.
        """

    def leave(self) -> None:
        """Stop forwarding. The session continues until it expires."""


class Forwarding(Protocol):
    """Opens and tracks the forwarded sessions of a node."""

    async def open(self, attach: meta_pb2.Attach, permit: Permit, connected: RemoteCaller) -> Forwarded | None:
        """Open the mount's session at the leader or the source. Returns None if the session is to be local.

        `connected` is the caller without its token. Raises AttachRefused.
        """

    def on_local_session(self, session: LiveSession, attach: meta_pb2.Attach) -> None:
        """Called when a session of this node was opened, because `open` has returned None. Raises AttachRefused."""

    def on_stream_ended(self, forwarded: Forwarded) -> None:
        """Called when the mount's stream has ended."""

    def reattached(self, session: int) -> None:
        """Called when a client's new attach on a connection that was kept open (`Ending.stays`) was accepted or refused.

        This node may have become the leader meanwhile.
        """


def watch_answer(interest: CacheInterest, txn: ReadTxn, stream: Stream, kind: str, attr: bytes) -> None:
    """Watch an inode in a forwarded answer, and invalidate it at once if this node's state differs from the answer.

    `kind` is the kind of the request, and `attr` has the encoded attributes from its answer.
    """
    ino = int.from_bytes(attr[:8], "little")  # encoded attributes begin with the inode number
    inode = None
    with contextlib.suppress(CorruptState):
        inode = footprint.find(txn, ino)
    if inode is not None and kind == "open":
        interest.saw_open(stream, inode)
    else:
        interest.watch_inode(stream, ino)
    if inode is None or wire.encode_attr(inode) != attr:
        # This node may have applied a later change before the watch existed. No other invalidation would follow, and the mount
        # would keep the stale attributes.
        stream.notify_inode(ino, True)
