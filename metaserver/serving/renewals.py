"""Grants the renewals of the mounts' leases, once a majority has confirmed that this node still leads.

Without that confirmation, a deposed leader could extend a lease beyond the time for which its successor waits. All renewals
within GATHER_S share one confirmation, so the traffic between nodes does not grow with the number of mounts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from keelfs.metaserver.lease.table import LeaseTable
from keelfs.metaserver.replica.read_barrier import Barrier
from keelfs.metaserver.session.endings import Ending
from keelfs.metaserver.session.streams import Stream
from keelfs.raft.errors import ReplicationError

GATHER_S: Final = 0.05


class Renewals:
    """Batches and grants lease renewals during one leadership.

    If `barrier` is None, renewals are granted at once. `ending_of` returns the ending for a stream if no majority confirms.
    `leases` is the leader's table of exclusive leases. If a session at a proxy holds none, the renewal says so, and the proxy
    then grants further renewals itself.
    """

    def __init__(
        self,
        barrier: Barrier | None,
        ending_of: Callable[[ReplicationError], Ending],
        leases: LeaseTable | None = None,
        gather_s: float = GATHER_S,
    ) -> None:
        self._gather_s = gather_s
        self._leases = leases
        self._barrier = barrier
        self._ending_of = ending_of
        self._pending: set[Stream] = set()

    def ask(self, stream: Stream) -> None:
        """Renew a stream's lease, after the next read barrier if there is one."""
        if self._barrier is None:
            self._answer((stream,), None)
            return
        if not self._pending:
            asyncio.get_running_loop().call_later(self._gather_s, self._confirm, self._barrier)
        self._pending.add(stream)

    def _confirm(self, barrier: Barrier) -> None:
        # Later renewals go into a new batch. A barrier that began before they arrived would not prove that this node still led
        # when they were sent.
        streams, self._pending = self._pending, set()
        barrier.wait(partial(self._answer, streams))

    def _answer(self, streams: Iterable[Stream], error: ReplicationError | None) -> None:
        for stream in streams:
            if error is not None:
                stream.end(self._ending_of(error))
            elif stream.ending is None:
                # An ending stream gets no renewal. It may have dropped invalidations, so its client would go on trusting stale
                # caches.
                stream.frame.renewed = True
                if stream.watcher is not None:
                    stream.frame.holds_nothing = self._leases is not None and not self._leases.may_hold(stream.session)
                stream.wake()
