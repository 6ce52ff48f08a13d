"""The interface of the metadata client, as the file system uses it. It allows tests without a server.

MetaClient (meta_client.py) implements it. Requests and responses are messages of protos/meta.proto. The caller fills in only
the operation; the client sets `id` and `seq`.

Coherence (docs/internals/client-protocol.md): if another client changes something that was read through the live stream, a
notification follows.
`reset` is emitted before the first request of a new stream is answered. So cached data is current until a notification or a
reset. An answer may be handled after a notification that came with or after it; staleness.py handles that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Protocol

from keelfs.client.session.attachment import Attachment
from keelfs.client.session.events import SessionEvents
from keelfs.client.session.server_time import ServerTime
from keelfs.client.session.terms import Terms
from keelfs.protos import meta_pb2 as pb


class MetaApi(Protocol):
    attachment: Attachment
    events: SessionEvents
    time: ServerTime

    @property
    def root(self) -> int:
        """The root inode of the mount."""

    @property
    def connected(self) -> bool:
        """Whether there is a stream to the service now."""

    def read(self, request: pb.Request) -> asyncio.Future[pb.Response]:
        """Send a read. The future raises FsError. Do not keep the response: it shares its frame's memory."""

    def change(self, request: pb.Request) -> asyncio.Future[pb.Response]:
        """Send a change, applied exactly once even if cancelled. The future raises FsError; a result means durable, except
        under a lease. For a lock that may wait, this sets `request.seq` at once."""

    def settled(self, ino: int = 0) -> asyncio.Future[None] | None:
        """A future that completes when all changes that were answered so far are durable; None if they are. Raises EIO if
        changes under a lease were lost. `ino`: the inode that is being synced."""

    def visible(self, ino: int) -> Awaitable[None] | None:
        """An awaitable that completes when all other mounts show the answered changes of this file's contents; None if they do.
        Do not await it while holding the file's lock or a kernel page: the other mount may wait for this one to drop pages."""

    def check_lease(self) -> Awaitable[None] | None:
        """Emit `reset` now if the lease on the caches has lapsed. If it only rests, the caller must await the result before it
        uses them. Callers that cannot wait answer `events.needs_lease`."""

    def trusted_s(self) -> float:
        """The seconds left on the latest stream's lease, even if that stream has ended. Until then, changes to what it has
        watched wait for this mount."""

    def drained(self) -> asyncio.Future[None] | None:
        """Like `settled`, but leaves it to fsync to report lost changes."""

    def closing(self, ino: int) -> asyncio.Future[None] | None:
        """A future that completes when a crash would leave a new file whole or absent. A close awaits it after the commit."""

    def is_leased(self, ino: int) -> bool:
        """Whether an exclusive lease of this mount covers the inode. Then `hold` is enough to keep it open."""

    def write_back_bytes(self, ino: int) -> int:
        """How much data a commit of this file may carry, to be stored in the background."""

    def hold(self, ino: int) -> None:
        """Add a reference that keeps the inode open at the server. The answer to an Open or a Create adds one by itself."""

    def release(self, ino: int) -> None:
        """Drop a reference. After the last one the server is told, some time later."""


class CommandSession(Protocol):
    """A session without caches or leases, as commands use it. Its requests raise FsError."""

    @property
    def root(self) -> int: ...
    @property
    def terms(self) -> Terms: ...
    def read(self, request: pb.Request, /) -> Awaitable[pb.Response]: ...
    def change(self, request: pb.Request, /) -> Awaitable[pb.Response]: ...
    async def close(self) -> None: ...
