"""The interface for the parts of serving mounts that depend on a node's role.

role      its sessions are       it answers                       class
leader    in its log             everything                       leader/leader_role.py:LeaderRole
proxy     at the leader          reads under a shared lease       forwarder.py:Forwarder, with proxy/
mirror    at the source          reads, from its copy             forwarder.py:Forwarder, with mirror/
"""

from __future__ import annotations

from typing import Protocol

from keelfs.core.model import Inode, Volume
from keelfs.metaserver.access.caller import RemoteCaller
from keelfs.metaserver.access.permit import Permit
from keelfs.metaserver.replica.read_barrier import Barrier
from keelfs.metaserver.session.forwarding import Forwarded
from keelfs.metaserver.session.sessions import LiveSession
from keelfs.metaserver.session.streams import Stream
from keelfs.protos import meta_pb2


class ServingRole(Protocol):
    @property
    def barrier(self) -> Barrier | None:
        """The read barrier that confirms that this node's state is current. None if shared leases guarantee that instead."""

    @property
    def has_all_changes(self) -> bool:
        """Whether the state, behind `barrier`, has every change that still exists. A proxy or a mirror may lag."""

    @property
    def is_full(self) -> bool:
        """Whether the node should take no further frames."""

    async def wait_for_capacity(self) -> None:
        """Wait until `is_full` is false."""

    async def wait_for_path(self, volume: Volume, path: bytes) -> None:
        """Wait until no exclusive lease blocks the resolution of `path`, which starts at the volume's root."""

    async def open(self, attach: meta_pb2.Attach, permit: Permit, connected: RemoteCaller) -> Forwarded | None:
        """Open the mount's session at the leader or the source (see Forwarding). Returns None if the session is to be local."""

    def on_local_session(self, session: LiveSession, attach: meta_pb2.Attach) -> None:
        """Called when a session of this node was opened. Raises AttachRefused."""

    def abandon(self, forwarded: Forwarded | None) -> None:
        """Called when the attach was refused after `open`."""

    def prepare(self, stream: Stream, attach: meta_pb2.Attach, forwarded: Forwarded | None) -> None:
        """Complete a new stream, and the `attached` in its frame."""

    def join(self, stream: Stream, forwarded: Forwarded | None) -> None:
        """Called when the stream has become its session's current one."""

    def on_stream_ended(self, stream: Stream) -> None:
        """Called when the stream has ended."""

    def reattached(self, session: int) -> None:
        """Called when a client's new attach on a connection that was kept open (`Ending.stays`) was accepted or refused."""

    def is_leased_elsewhere(self, stream: Stream, inode: Inode) -> bool:
        """Whether this node has granted another session an exclusive lease that may cover the inode."""

    def forwards(self, stream: Stream) -> bool:
        """Whether this node forwards the stream's session to the leader or the source."""

    def on_client_frame(self, stream: Stream, frame: meta_pb2.ClientFrame) -> None:
        """Called as soon as a frame arrives, without waiting for the turn of the stream's identity."""

    def renew(self, stream: Stream) -> None:
        """Handle the mount's request to renew its lease."""

    def route(self, session: LiveSession, stream: Stream, frame: meta_pb2.ClientFrame, requests: list[bytes]) -> None:
        """Execute or forward the work of a frame, within a turn of the stream's lane. Raises FrameError."""
