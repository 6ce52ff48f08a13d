"""The reasons for which the server ends a client's stream."""

from __future__ import annotations

from typing import Final, NamedTuple

from keelfs.protocol import wire
from keelfs.protos.meta_pb2 import End, ServerFrame


class Ending(NamedTuple):
    """How a stream ends. `reason` is one of those in docs/internals/client-protocol.md; `leader` is the leader's address
    (host:port), if known."""

    code: End.Code.ValueType
    reason: str
    detail: str
    errno: int = 0
    leader: str = ""
    request: int = 0  # the ID of a request that must not be resent
    stays: bool = False  # the client attaches again on the same connection
    # The addresses of the Raft group that has the volume. `Ending.of` omits them, because a mirror must not send its clients to
    # the source.
    referral: tuple[str, ...] = ()
    junction: str = ""  # the encoded junction that the mount's path crosses, if any

    @classmethod
    def of(cls, end: End) -> Ending:
        return cls(end.code, end.reason, end.detail, end.errno, end.leader, end.request, junction=end.junction)

    def frame(self) -> bytes:
        """The stream's last frame."""
        return ServerFrame(end=End(**self._replace(detail=wire.printable(self.detail))._asdict())).SerializeToString()


DETACHED: Final = Ending(End.OK, "", "")
REPLACED: Final = Ending(End.ABORTED, "replaced", "the session has a newer stream")
TAKEN_OVER: Final = Ending(End.ABORTED, "taken-over", "another process has resumed the session")
LATE_ATTACH: Final = Ending(End.ABORTED, "replaced", "this attach is late; the session has got another stream meanwhile")
EXPIRED: Final = Ending(End.ABORTED, "session-expired", "the session was silent for too long and has expired")
FENCED: Final = Ending(End.ABORTED, "session-expired", "the leader has closed the session")
STARTING: Final = Ending(End.UNAVAILABLE, "starting", "the server is still reading its log; try again")
STOPPING: Final = Ending(End.UNAVAILABLE, "stopping", "the server is stopping; resume the session")
FAILED: Final = Ending(End.UNAVAILABLE, "failed", "the server failed and stops")
GONE: Final = Ending(End.UNAVAILABLE, "failed", "the connection is gone")
MOVED: Final = Ending(End.UNAVAILABLE, "store-changed", "the volume's settings have changed; resume the session")
FROZEN: Final = Ending(End.UNAVAILABLE, "moving", "the volume is moving to another Raft group; resume the session")
MIRROR_DIVERGED: Final = Ending(
    End.ABORTED, "mirror-diverged", "the source has lost changes that this mirror has; create the mirror again, or promote it"
)
IGNORES_INVALIDATIONS: Final = Ending(End.UNAVAILABLE, "failed", "the client does not acknowledge invalidations")
UNACKNOWLEDGED: Final = Ending(End.UNAVAILABLE, "failed", "the client does not acknowledge its results; resume the session")
OVERFULL: Final = Ending(End.UNAVAILABLE, "failed", "the connections of this identity or token hold too much memory")
UNCACHED: Final = Ending(End.UNAVAILABLE, "failed", "the client acknowledges too slowly, and may not cache for a while")
CACHES_AGAIN: Final = Ending(End.UNAVAILABLE, "failed", "the client may cache again; resume the session")
SLOW: Final = Ending(End.UNAVAILABLE, "failed", "the client does not read its messages")


def broken(detail: str) -> Ending:
    """The ending for a client that violated the protocol."""
    return Ending(End.INVALID_ARGUMENT, "bad-frame", detail)
