"""The interface of the metadata client, as the file system uses it. It allows tests without a server.

MetaClient (meta_client.py) implements it. Requests and responses are messages of protos/meta.proto. The caller fills in only
the operation; the client sets `id` and `seq`.

Coherence (docs/internals/client-protocol.md): if another client changes something that was read through the live stream, a
notification follows.
`on_reset` is called before the first request of a new stream is answered. So cached data is current until a notification or a
reset. An answer may be handled after a notification that came with or after it; staleness.py handles that.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Awaitable, Callable, Sequence

    from keelfs.client.session.acknowledger import InEffect
    from keelfs.client.session.server_time import ServerTime
    from keelfs.protos import meta_pb2 as pb

#: `on_reset`: the session is over, and the server has released everything that it held open.
EXPIRED: Final = "expired"
#: `on_reset`: the session has expired, with its locks and open files. Its changes and written data are still good, because the
#: client wakes it. If that fails, EXPIRED follows.
DORMANT: Final = "dormant"
#: `on_reset`, after EXPIRED: the server denies access. Every request fails at once, until the next reset.
DENIED: Final = "denied"
RECONNECTED: Final = "reconnected"


class MetaApi(Protocol):
    @property
    def root(self) -> int:
        """The root inode of the mount."""

    time: ServerTime
    #: Whether there is a stream to the service now.
    connected: bool
    #: The session's lease period; 0 if the service has named none.
    lease_s: float
    #: Whether the volume had any byte limit at the last attach (quota_reservation.py).
    limited: bool
    #: Whether the service keeps a removed file for this session until its Open has had time to arrive (open_cache.py).
    cached_opens: bool
    #: Whether the client has lost the right to cache, since the last attach. No change of another mount waits for it then.
    uncached: bool
    #: Called on the event loop for every notification, but not for those that a reset has overtaken.
    on_notification: Callable[[pb.Notification], None] | None
    #: Called on the event loop when notifications may have been missed. Reasons: EXPIRED when the session is over,
    #: RECONNECTED before the first answer of the next stream, or any other.
    on_reset: Callable[[str], None] | None

    #: Returns what to wait for until these invalidations are in effect; None: they are. The service waits for that before it
    #: answers the changes that caused them.
    in_effect: InEffect
    #: Returns whether these invalidations concern an open file whose Open the service may not have yet.
    holds_follow: Callable[[Sequence[pb.Notification]], bool]

    def read(self, request: pb.Request) -> asyncio.Future[pb.Response]:
        """Send a read. The future raises FsError."""

    def change(self, request: pb.Request) -> asyncio.Future[pb.Response]:
        """Send a change, applied exactly once. The future raises FsError; a result means durable, except under a
        lease. For a lock that may wait, this sets `request.seq` at once."""

    def settled(self, ino: int = 0) -> asyncio.Future[None] | None:
        """Completes when all changes that were answered so far are durable. None: they are. Raises EIO if changes
        under a lease were lost. `ino`: the inode that is being synced."""

    def visible(self, ino: int) -> Awaitable[None] | None:
        """Completes when all other mounts show the answered changes of this file's contents. None: they do. Do not wait while
        holding the file's lock or a page in the kernel: the other mount may be waiting for this one to drop its pages."""

    def check_lease(self) -> None:
        """Call `on_reset` now if the lease on the caches has lapsed."""

    def drained(self) -> asyncio.Future[None] | None:
        """Like `settled`, but leaves it to fsync to report lost changes."""

    def is_leased(self, ino: int) -> bool:
        """Whether an exclusive lease of this mount covers the inode. Then `hold` is enough to keep it open."""

    def hold(self, ino: int) -> None:
        """Add a reference that keeps the inode open at the server. The answer to an Open or a Create adds one by itself."""

    def release(self, ino: int) -> None:
        """Drop a reference. After the last one the server is told, some time later."""
