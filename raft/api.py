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
    """TCP statistics of a connection to another node. The counters count packets since the connection was opened."""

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
        """Yield the state in pieces of at most 1 MiB. Call it once, in a worker thread."""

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

        May return UNFINISHED if it needs more time and has not changed the state yet. The replicator then yields to the event
        loop, and calls `apply` again with the same entry. Returning an `asyncio.Future` has the same effect, except that the
        replicator first waits for the future, which must not fail.
        """

    def skip(self, index: int) -> None:
        """Advance the index past an internal log entry (a new leader's no-op, a membership). The digest does not change."""

    def mark(self, index: int, payload: bytes) -> None:
        """Handle a marker (`propose_marker`): digest the state as of `index`, while later entries are applied.

        `payload` can limit the digest to a key range.
        """

    @property
    def digest(self) -> bytes:
        """The 16-byte digest of every change up to `index_applied`; equal on all replicas at the same index."""

    @property
    def overloaded(self) -> bool:
        """Whether too many applied changes wait in memory. Callers that can wait should then do so."""

    async def capture(self) -> Capture:
        """Capture the state for a state image, at the current applied index or a later one. Raises OSError, StoreError."""

    async def install(self, index: int, digest: bytes, chunks: Iterator[bytes]) -> None:
        """Replace the state with the output of `Capture.chunks`, which was captured at `index`.

        A crash at any moment leaves either the old state or the new one. On return, `index_applied == index_durable == index`.
        No entries are applied meanwhile, and `chunks` is read in a worker thread. Raises ValueError, and keeps the old state,
        if the chunks are not a valid state.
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
    index_announced: int = 0  # the highest commit index that a leader has sent, even if this log ends before it


class Replicator(Protocol):
    #: Called when `busy` becomes false, before the synced entries are applied. Entries that the callback submits can therefore
    #: be synced while the previous ones are being applied.
    on_ready: Callable[[], None]

    async def start(self) -> None:
        """Open the log, truncate a torn tail, and replay entries into the state machine. Raises LogCorrupt, OSError."""

    async def stop(self) -> None:
        """Finish accepted proposals, sync and close. Later proposals raise Stopped."""

    def submit(self, payload: bytes, hint: object | None, done: Done) -> None:
        """Append `payload` to the log, make it durable on a majority, and apply it.

        `done` is called once, possibly before this call returns, with the result of StateMachine.apply or with an error. After
        NotLeader or Refused, the entry has certainly had no effect. After OutcomeUnknown, it may or may not take effect.

        Entries are applied in the order of the calls. Entries submitted in the same event loop iteration share one sync, which
        starts at the end of the iteration or when `flush` is called.
        """

    def propose(self, payload: bytes, hint: object | None = None) -> asyncio.Future[Any]:
        """Like `submit`, but return a future for the result or the error."""

    def flush(self) -> None:
        """Start syncing the submitted entries now or, if a sync is already running, as soon as it finishes."""

    @property
    def busy(self) -> bool:
        """Whether a thread is syncing the log. New entries have to wait for that sync to finish."""

    def confirm(self, done: Done) -> None:
        """Like `read_barrier`, but start at once, and pass the index or the error to `done`, possibly before returning."""

    def may_read_locally(self) -> bool:
        """Whether this node believes that it is the leader, and has applied every entry that it has committed.

        A reader may use this instead of `confirm` if it knows that no later leader can have changed the data that it reads.
        """

    async def read_barrier(self) -> int:
        """Wait until the state holds everything acknowledged before the call; returns its index. Raises like `propose`."""

    def trim(self, index: int) -> None:
        """Allow the entries up to `index` to be removed, now or later: recovery no longer needs them."""

    def status(self) -> ReplicatorStatus:
        """The current status, for display and metrics."""


class ClusterControl(Protocol):
    """A replicator's leadership and members. Called on the loop; raises the same errors as `propose`."""

    #: Called on the loop with True once this node is the leader and its state holds every previously acknowledged entry. Called
    #: with False as soon as it may have lost the leadership; its pending futures have failed by then.
    on_leading: Callable[[bool], None]
    #: Called before this node gives up the leadership of its own accord. It returns None if the owner has nothing left to
    #: propose, and otherwise a future that completes when that is so.
    before_handover: Callable[[], asyncio.Future[None] | None]
    #: Returns up to 1 KiB, which each other node gets when it connects.
    greeting: Callable[[], bytes]

    @property
    def membership(self) -> Membership: ...

    def leader(self) -> Member | None:
        """The leader, as far as this node knows."""

    def alone_s(self) -> float:
        """Return the seconds since this node last heard from a leader.

        The result is infinite if it has not heard from any since it started, or has been removed from the cluster.
        """

    async def change(self, change: Callable[[Membership], Membership], *, force: bool = False) -> Membership:
        """Apply a change function from membership.py, and return the new membership once it is committed.

        Raises Refused if another change is in progress, if a learner is too far behind to be promoted, or, unless `force` is
        set, if the cluster would lose its quorum.
        """

    async def transfer(self, name: str) -> str:
        """Transfer leadership to `name`, or to the best follower if it is empty, and return the new leader's name.

        Raises Refused if the transfer fails.
        """

    def introduce(self, peers: Mapping[str, str]) -> None:
        """Add alternative addresses at which to dial members. `peers` maps node names to peer addresses.

        This works without a leader, and the addresses are not persisted.
        """

    def abstain(self) -> None:
        """Keep this node from becoming the leader, because it is about to stop."""

    def is_stuck(self) -> bool:
        """Whether this node has been blocked on its disk for so long that another node will have taken over, regardless of what
        `on_leading` last reported.
        """

    def links(self) -> dict[str, LinkCounts]:
        """Return the TCP statistics of the open connections to other nodes, by node name."""

    def greetings(self) -> dict[str, bytes]:
        """Return what `greeting` has returned at each connected node, by node name."""

    def refusals(self) -> dict[str, str]:
        """Return a sentence for each member that is not connected because one of the two nodes refuses the other."""

    def record_wait(self, wait: Wait, seconds: float) -> None:
        """Record a wait that affects this node's fitness to lead and that only the caller can measure.

        Call it about once a second.
        """

    async def propose_marker(self, payload: bytes) -> int:
        """Log a marker for StateMachine.mark; returns its index."""

    def report_state(self, index: int, digest: bytes) -> None:
        """Report this node's digest for the marker at `index`, which covers the whole state or a key range.

        A node whose digest differs from that of a majority of the voters stops permanently.
        """

    def state_reports(self, index: int) -> Mapping[str, bytes]:
        """The digests reported for the marker `index` while this node leads, by node name."""

    def shared_index(self) -> int:
        """Return the last index at which a majority of the voters is known to have the same state as this leader."""

    def progress(self) -> Mapping[str, PeerProgress]:
        """Return the reachability and replication progress of the other members, by name."""

    async def save_image(self) -> Path:
        """Write the current state to a file (image/file.py); the caller removes it."""


@dataclass(frozen=True, slots=True)
class ImageProgress:
    """The progress of sending a state image to a follower.

    `size_bytes` is 0 while the leader is still creating the image. `done_bytes` equals `size_bytes` while the follower is
    installing it.
    """

    done_bytes: int
    size_bytes: int


@dataclass(frozen=True, slots=True)
class PeerProgress:
    reachable: bool
    match_index: int  # 0 unless this node leads
    state_format: int = 0  # the newest format that the peer's state machine supports; 0 if unknown
    image: ImageProgress | None = None  # only while this node leads
    unfit: bool = False  # the peer should not take over the leadership from this node
    machine: int = 0  # as of its last connection; 0 if unknown
    index_applied: int | None = None  # as the peer has last reported it; only while this node leads
