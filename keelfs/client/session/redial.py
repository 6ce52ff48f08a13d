"""Decides which address a client tries next, how long it waits before that, and when it suspects the current node. Pure logic:
no clock, no sockets.

The first attempt after a loss is immediate, since another node may lead already. Then the waits grow slowly up to a limit, so
that the client notices the end of a short outage soon. Each wait is shortened at random by up to a half, so that the clients of
a cluster do not reconnect all at once.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final

from keelfs.base.retry import RetryPolicy
from keelfs.client.volume_url import Address

GROWTH: Final = 1.25  # with this factor, a client reconnects at most a quarter of an outage's duration after its end
AFTER_LOSS: Final = RetryPolicy(0.05, 1.0, growth=GROWTH, jitter=0.5, immediate=1)
AFTER_DENIAL: Final = RetryPolicy(1.0, 10.0, growth=GROWTH, jitter=0.5)
LEARNED_MAX: Final = 64
TRIES_PER_ROUND: Final = 2  # per address; the second try happens if another node names it as the leader
HINTS_PER_ROUND: Final = 8

TICK_S: Final = 0.5
STALL_TICKS: Final = 2  # if a request waits this long, ask the other nodes
PROBES_DENSE_TICKS: Final = 20  # probe at every tick for this long, while an election may be in progress
PROBES_SPARSE_TICKS: Final = 10
PING_TICKS: Final = 10
LOST_TICKS: Final = 20


class Endpoints:
    """The cluster's addresses, in the order in which to try them. Those in the URL always stay in the list."""

    def __init__(self, named: Sequence[Address]) -> None:
        self._named = tuple(named)
        self._order = list(named)

    @property
    def all(self) -> tuple[Address, ...]:
        """All addresses, in the order in which to try them."""
        return tuple(self._order)

    def learn(self, addresses: Iterable[Address]) -> None:
        """Replace the addresses with the cluster's own list, but keep those in the URL."""
        learned = list(dict.fromkeys(addresses))[:LEARNED_MAX]
        current = dict.fromkeys([*learned, *self._named])
        retained = [address for address in self._order if address in current]
        self._order = [*retained, *(address for address in current if address not in retained)]

    def prefer(self, address: Address) -> None:
        """Move an address that worked to the front."""
        if address in self._order:
            self._order.remove(address)
        self._order.insert(0, address)

    def demote(self, address: Address) -> None:
        """Move an address that failed to the back."""
        if address in self._order:
            self._order.remove(address)
            self._order.append(address)


class DialRound:
    """One search through the cluster, which tries every address once.

    An address that a node names as the leader is tried next, and may get a second try.
    """

    def __init__(self, addresses: Iterable[Address]) -> None:
        self._queue = deque(dict.fromkeys(addresses))
        self._tries: dict[Address, int] = {}
        self._in_progress: set[Address] = set()
        self._hints = 0

    def __bool__(self) -> bool:
        return bool(self._queue)

    def next(self) -> Address:
        """Return the next address to try, and record the attempt."""
        address = self._queue.popleft()
        self._tries[address] = self._tries.get(address, 0) + 1
        self._in_progress.add(address)
        return address

    def failed(self, address: Address, hint: Address | None) -> None:
        """Record that a node does not serve, and try next the leader that it named (`hint`), if any."""
        self._in_progress.discard(address)
        # Without these limits, nodes that name each other as the leader would keep the round going forever.
        if hint is None or hint in self._in_progress or self._hints >= HINTS_PER_ROUND:
            return
        if self._tries.get(hint, 0) >= TRIES_PER_ROUND:
            return
        self._hints += 1
        if hint in self._queue:
            self._queue.remove(hint)
        self._queue.appendleft(hint)

    def again(self, addresses: Iterable[Address]) -> None:
        """Give these addresses one more try."""
        self._queue.extend(address for address in dict.fromkeys(addresses) if address not in self._in_progress)

    def referred(self, address: Address, nodes: Sequence[Address]) -> None:
        """Record that a node has referred the client to another Raft group, and try that group's untried `nodes` next."""
        self._in_progress.discard(address)
        if len(self._tries) < 2 * LEARNED_MAX:
            self._queue = deque(dict.fromkeys([*[node for node in nodes if node not in self._tries], *self._queue]))


class LivenessAction(enum.Flag):
    """What to do about a stream that may be dead."""

    NONE = 0
    PING = enum.auto()  # make the server answer
    PROBE = enum.auto()  # ask the other nodes whether one of them leads
    LOST = enum.auto()


class Pulse:
    """The failure detector of a stream, which checks every TICK_S whether anything still arrives.

    It counts ticks rather than time. Otherwise a client that was itself suspended would conclude that the server is dead.
    """

    def __init__(self) -> None:
        self._received = 0
        self._answered = 0
        self._silent = 0
        self._stalled = 0

    def tick(self, received: int, answered: int, *, waiting: bool, probe_delay_s: float = 0.0) -> LivenessAction:
        """Decide whether to ping the node, probe the other nodes, or give up the stream.

        `received` and `answered` are the numbers of frames and answers so far. `waiting` means that requests are unanswered.
        `probe_delay_s` is an extra delay before other nodes are probed.
        """
        self._silent = self._silent + 1 if received == self._received else 0
        self._stalled = self._stalled + 1 if waiting and answered == self._answered else 0
        self._received, self._answered = received, answered
        if self._silent >= LOST_TICKS:
            return LivenessAction.LOST
        action = LivenessAction.PING if self._silent == PING_TICKS else LivenessAction.NONE
        stalled = self._stalled - STALL_TICKS - int(probe_delay_s / TICK_S)
        if stalled >= 0 and (stalled < PROBES_DENSE_TICKS or stalled % PROBES_SPARSE_TICKS == 0):
            action |= LivenessAction.PROBE
        return action
