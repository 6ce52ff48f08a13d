"""What a node needs to serve a mount whose session is elsewhere: at a mirror's source (mirror/), or at the leader (proxy/)."""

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
    """One such mount, for the life of its stream here."""

    @property
    def session(self) -> LiveSession: ...

    @property
    def barrier(self) -> ReadBarrier | None:
        """What its reads wait for, in place of this node's barrier."""

    def amend(self, attached: meta_pb2.Attached) -> None:
        """Put in what the session's owner has said."""

    def join(self, stream: Stream) -> None:
        """Set the mount's stream, and start forwarding."""

    def hear(self, frame: meta_pb2.ClientFrame) -> None:
        """Called when a frame has arrived. This does not wait for the turn of its identity."""

    def renew(self, stream: Stream) -> bool:
        """Handle the mount's request for a renewal. False if this node is to grant it by itself."""

    def pass_on(self, frame: meta_pb2.ClientFrame, requests: Sequence[bytes]) -> list[bytes]:
        """Forward the owner's part of a frame with these requests. Returns the requests to answer here. Raises FrameError."""

    def leave(self) -> None:
        """Stop forwarding. The session continues until it expires."""


class Forwarding(Protocol):
    """All such mounts of a node."""

    async def open(self, attach: meta_pb2.Attach, permit: Permit, connected: RemoteCaller) -> Forwarded | None:
        """Open the mount's session elsewhere; None if it gets, or has, a session of this node. `connected`: the caller without
        its token. Raises AttachRefused."""

    def stands_in(self, session: LiveSession, attach: meta_pb2.Attach) -> None:
        """Called when a session of this node was opened, because `open` has returned None. Raises AttachRefused."""

    def left(self, forwarded: Forwarded) -> None:
        """Called when the mount's stream has ended."""

    def reattached(self, session: int) -> None:
        """Called when the attach after an ending that `stays` was accepted or refused. This node may lead by now."""


def watch_answer(interest: CacheInterest, txn: ReadTxn, stream: Stream, kind: str, attr: bytes) -> None:
    """Watch an inode that the session's owner has shown the mount, and invalidate it if the state here differs already.
    `kind`: of the request. `attr`: the encoded attributes in its answer."""
    ino, inode = int.from_bytes(attr[:8], "little"), None  # encoded attributes begin with the number
    with contextlib.suppress(CorruptState):
        inode = footprint.find(txn, ino)
    if inode is not None and kind == "open":
        interest.saw_open(stream, inode)
    else:
        interest.watch_inode(stream, ino)
    if inode is None or wire.encode_attr(inode) != attr:
        stream.notify_inode(ino, True)
