"""The protocols between a replicated log, the state machine that it drives, and the service that uses it.

Code above `raft/` proposes bytes and receives the result of its own state machine; code inside `raft/` handles only bytes and
indexes.

All methods of a Replicator are called on the event loop that ran `start`. The replicator calls the StateMachine methods on that
loop too, one at a time, in index order, each index exactly once per process. Only `Capture.chunks` and the iterator given to
`install` run in another thread.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

from keelfs.raft.answers import Done
from keelfs.raft.fitness import Wait
from keelfs.raft.membership import Member, Membership

#: See StateMachine.apply.
UNFINISHED: Final = object()


class LinkCounts(NamedTuple):
    """What TCP knows about a connection to another node. The counts are of packets, since the connection began."""

    round_trip_us: int
    resent: int
    sent: int
    arrived_twice: int


class Capture(Protocol):
    """The state at one index, readable while newer entries are applied. State images are written from it."""

    @property
    def index(self) -> int: ...

    @property
    def digest(self) -> bytes:
        """The state machine's `digest` at `index`."""

    def chunks(self) -> Iterator[bytes]:
        """The state in pieces of at most 1 MiB. Call it once, in a worker thread."""

    def close(self) -> None:
        """Release the state. Thread-safe and idempotent."""


class StateMachine(Protocol):
    @property
    def index_applied(self) -> int:
        """The last index whose effects are in the state; replay starts after it."""

    @property
    def index_durable(self) -> int:
        """The last index whose effects survive a power loss without the log; the log may be trimmed up to here."""

    def apply(self, index: int, term: int, payload: bytes, hint: object | None) -> Any:
        """Apply one committed entry and return the result for its proposer.

        `hint` is the object passed to `propose` on this node (the decoded payload); None on replay and on other nodes. An
        exception is fail-stop: the replicator stops, and every later call raises Stopped.

        UNFINISHED: the state is unchanged so far. The replicator lets the event loop run, and calls again with the same entry.
        An `asyncio.Future` means the same, but the replicator waits for it first. It must not fail.
        """

    def skip(self, index: int) -> None:
        """Advance the index past an internal log entry (a new leader's no-op, a membership). The digest does not change."""

    def mark(self, index: int, payload: bytes) -> None:
        """Handle a marker (`propose_marker`): digest the whole state at `index` while later entries are applied."""

    @property
    def digest(self) -> bytes:
        """The 16-byte digest of every change up to `index_applied`; equal on all replicas at the same index."""

    @property
    def overloaded(self) -> bool:
        """Whether too many applied changes wait in memory. Callers that can wait should then do so."""

    async def capture(self) -> Capture:
        """Capture the state for a state image, at an index that is applied now or later. Raises OSError, StoreError."""

    async def install(self, index: int, digest: bytes, chunks: Iterator[bytes]) -> None:
        """Replace the state by that of `Capture.chunks`, taken at `index`. A crash at any moment leaves the old state or the
        new one. On return `index_applied == index_durable == index`. ValueError: the chunks are not a state; the old one stays.
        Nothing is applied meanwhile; `chunks` is read in a worker thread.
        """


@dataclass(frozen=True, slots=True)
class ReplicatorStatus:
    role: str  # "leader", "follower", "candidate", "learner", "stopped"
    term: int
    leader: str | None
    index_last: int  # last index in the log
    index_committed: int
    index_applied: int
    log_first: int  # first index still in the log
    log_bytes: int


class Replicator(Protocol):
    #: Called when `busy` has ended, before the synced entries are applied: what is submitted then is synced meanwhile.
    on_ready: Callable[[], None]

    async def start(self) -> None:
        """Recover: open the log, cut a torn tail, replay entries into the state machine. Raises LogCorrupt, OSError."""

    async def stop(self) -> None:
        """Finish accepted proposals, sync and close. Later proposals raise Stopped."""

    def submit(self, payload: bytes, hint: object | None, done: Done) -> None:
        """Log `payload`, make it durable on a majority and apply it. `done` is called once, possibly within this call, with the
        result of StateMachine.apply or with an error: NotLeader or Refused (both: certainly without effect), or OutcomeUnknown.

        Entries are applied in the order of the calls. Those of one turn of the event loop share a sync, which starts at its end
        or with `flush`.
        """

    def propose(self, payload: bytes, hint: object | None = None) -> asyncio.Future[Any]:
        """Like `submit`: the future returns the result or raises the error."""

    def flush(self) -> None:
        """Sync what was submitted now, unless a sync is running: its end starts the next one."""

    @property
    def busy(self) -> bool:
        """Whether a thread syncs the log: what is submitted now waits for its end."""

    def confirm(self, done: Done) -> None:
        """Like `read_barrier`, but it starts at once. `done` gets the index or the error, possibly within this call."""

    def may_read_locally(self) -> bool:
        """Whether this node leads, as far as it knows, and has applied all that it has committed. This replaces `confirm` for a
        reader who knows that no later leader has changed what it reads."""

    async def read_barrier(self) -> int:
        """Wait until the state holds everything acknowledged before the call; returns its index. Raises like `propose`."""

    def trim(self, index: int) -> None:
        """Allow the entries up to `index` to be removed, now or later: recovery no longer needs them."""

    def status(self) -> ReplicatorStatus:
        """The current status, for display and metrics."""


class ClusterControl(Protocol):
    """A replicator's leadership and members. Called on the loop; raises the same errors as `propose`."""

    #: Called on the loop: with True when this node leads and its state holds everything acknowledged before, with False as soon
    #: as it may no longer lead (its futures have failed by then).
    on_leading: Callable[[bool], None]

    @property
    def membership(self) -> Membership: ...

    def leader(self) -> Member | None:
        """The leader, as far as this node knows."""

    def alone_s(self) -> float:
        """The time since this node last heard from a leader. Infinite if it has not since its start, or if it was removed."""

    async def change(self, change: Callable[[Membership], Membership], *, force: bool = False) -> Membership:
        """Make one of membership.py's changes; returns when it is committed. Refused while another change is in progress, when
        a learner is too far behind to be promoted, or when the cluster would lose its quorum (unless `force`)."""

    async def transfer(self, name: str) -> str:
        """Transfer leadership to `name` ("" = the best follower); returns the new leader. Refused when the transfer fails."""

    def introduce(self, peers: Mapping[str, str]) -> None:
        """Also look for these members at these peer addresses. Needs no leader, and changes nothing that is durable."""

    def abstain(self) -> None:
        """Keep this node from becoming the leader, because it is about to stop."""

    def is_stuck(self) -> bool:
        """Whether this node has waited for its disk for so long that another one leads, whatever `on_leading` has said."""

    def links(self) -> dict[str, LinkCounts]:
        """The open connections to other nodes, by name."""

    def record_wait(self, wait: Wait, seconds: float) -> None:
        """Add evidence of this node's fitness to lead that only the owner can measure. Call it about once a second."""

    async def propose_marker(self, payload: bytes) -> int:
        """Log a marker for StateMachine.mark; returns its index."""

    def report_state(self, index: int, digest: bytes) -> None:
        """Report the digest of this node's whole state at the marker `index`. A node that differs from a majority of the voters
        stops for good."""

    def state_reports(self, index: int) -> Mapping[str, bytes]:
        """The digests reported for the marker `index` while this node leads, by node name."""

    def shared_index(self) -> int:
        """The last index at which a majority of the voters is known to have this node's state, while it leads."""

    def progress(self) -> Mapping[str, PeerProgress]:
        """The other members as this node sees them, by name."""

    async def save_image(self) -> Path:
        """Write the current state to a file (image/file.py); the caller removes it."""


@dataclass(frozen=True, slots=True)
class ImageProgress:
    """How far a follower's state image has come. `size_bytes` is 0 while the leader makes it, and `done_bytes` equals it while
    the follower installs it."""

    done_bytes: int
    size_bytes: int


@dataclass(frozen=True, slots=True)
class PeerProgress:
    reachable: bool
    match_index: int  # 0 unless this node leads
    state_format: int = 0  # the newest that its state machine supports; 0: not known
    image: ImageProgress | None = None  # only while this node leads
    unfit: bool = False  # it should not take the leadership from this node
