"""Continuous comparison of the nodes' states, one range of keys after the other.

The chain digest, which is compared with every acknowledgement, detects a node that computed a different result. It does not
detect a value that was damaged on disk. So the leader logs *markers*: entries that name a range of keys (store/marks.py). Every
node digests that range as of the marker's index, in small steps of a worker thread, and reports the digest to the leader. A
node that differs from a majority of the voters stops permanently (raft/consensus/state_reports.py and
raft/offline/diverged.py).

The ranges are spread so that a pass over the state takes `interval_s`, or longer if the nodes would be busy for more than a
fifth of the time. Every node sees the markers, so a new leader continues the pass.

`keelfs cluster verify` uses its own markers, which never stop a node.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Callable
from typing import Final

from keelfs.base.log import get_logger
from keelfs.base.tasks import BackgroundTasks
from keelfs.metaserver.replica.applier import Applier
from keelfs.metaserver.store import marks
from keelfs.metaserver.store.layered import LayeredStore
from keelfs.raft.api import ClusterControl
from keelfs.raft.errors import ReplicationError

_log = get_logger(__name__)

JITTER: Final = 0.25
HURRY_S: Final = 60.0  # the minimum interval between two passes triggered by `hurry`
PAUSE_FACTOR: Final = 4.0  # the shortest pause after a range, as a multiple of the time that the leader took for it
REPORT_TIMEOUT_S: Final = 10.0  # how long the leader waits for the others' reports, in addition to that pause
_POLL_S: Final = 0.05


class SelfVerification:
    """Starts the comparisons and reports digests. Call `marked` for each marker that the state machine applies. `run` lasts as
    long as the server, and acts only while `leads` returns true."""

    def __init__(
        self,
        applier: Applier,
        store: LayeredStore,
        cluster: ClusterControl,
        name: str,
        leads: Callable[[], bool],
        rng: random.Random,
        interval_s: float,
    ) -> None:
        self._applier = applier
        self._store = store
        self._cluster = cluster
        self._name = name
        self._leads = leads
        self._rng = rng
        self._interval_s = interval_s
        self._reporting = BackgroundTasks()
        self._hurry_from_s = 0.0
        self._hurried = asyncio.Event()
        self._hurried_ranges = 0  # how many more ranges are compared without the usual interval
        self._after = b""  # where the next range begins
        self._silent: set[str] = set()  # voters that have missed a range of this pass
        self._has_differed = False  # whether this pass has found a mismatch

    def marked(self, index: int, payload: bytes) -> None:
        """Report the digest for an applied marker, if the marker belongs to the periodic comparison."""
        if marks.decode(payload).is_periodic:
            self._reporting.start(self._report(index), f"self-verification {index}")

    async def run(self) -> None:
        """Compare range after range, until cancelled."""
        while True:
            if not self._hurried_ranges:
                self._hurried.clear()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(self.pause_s()):
                        await self._hurried.wait()
            self._hurried_ranges = max(self._hurried_ranges - 1, 0)
            if self._leads() and len(self._reachable_voters()) >= 2:
                await self._verify()

    def pause_s(self) -> float:
        """Return the seconds to wait before the next range, with a jitter of 25%."""
        return self._interval_s / self._ranges() * self._rng.uniform(1 - JITTER, 1 + JITTER)

    def hurry(self) -> None:
        """Compare all ranges soon, because something looks damaged on this node."""
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._hurry_from_s and not self._hurried_ranges:
            self._hurry_from_s = now_s + HURRY_S
            self._hurried_ranges = self._ranges()
            self._hurried.set()

    async def close(self) -> None:
        """Cancel all tasks and wait for them."""
        await self._reporting.close()

    def _ranges(self) -> int:
        return self._store.stat().entries // marks.RANGE_KEYS + 1

    async def _report(self, index: int) -> None:
        try:
            digest = await self._applier.state_digest(index)
        except LookupError as error:
            _log.info("the state was not digested for the comparison of nodes", index=index, reason=str(error))
            return
        self._after = digest.end
        self._cluster.report_state(index, digest.state)

    def _reachable_voters(self) -> set[str]:
        """The reachable voters, including this node. A comparison needs at least two."""
        progress = self._cluster.progress()
        voters = self._cluster.membership.voters
        return {name for name in voters if name == self._name or (name in progress and progress[name].reachable)}

    async def _verify(self) -> None:
        clock, after = asyncio.get_running_loop().time, self._after
        payload = marks.encode(marks.KeyRange(after, is_periodic=True))
        began_s = clock()
        try:
            index = await self._cluster.propose_marker(payload)
            own_digest = await self._applier.state_digest(index)
        except (ReplicationError, LookupError) as error:
            _log.info("the states of the nodes were not compared", reason=str(error))
            return
        pause_until_s = clock() + PAUSE_FACTOR * (clock() - began_s)
        while self._leads() and clock() < pause_until_s + REPORT_TIMEOUT_S:
            if self._reachable_voters() <= self._cluster.state_reports(index).keys():
                break
            await asyncio.sleep(_POLL_S)
        if self._leads():
            self._log_outcome(own_digest, after)
        await asyncio.sleep(pause_until_s - clock())

    def _log_outcome(self, own_digest: marks.StateDigest, after: bytes) -> None:
        """Log a mismatch in this range, and the end of a pass. A missing report does not count as a mismatch."""
        reports, voters = self._cluster.state_reports(own_digest.index), self._cluster.membership.voters
        self._silent |= voters - reports.keys()
        if others := sorted(name for name, digest in reports.items() if digest != own_digest.state):
            self._has_differed = True
            keys = f"{marks.redact_key(after).hex()}..{marks.redact_key(own_digest.end).hex()}"
            _log.error("the nodes do not hold the same state", index=own_digest.index, keys=keys, unlike_the_leader=others)
        if not own_digest.end:
            if not self._has_differed:
                nodes, silent = sorted(voters - self._silent), sorted(self._silent)
                _log.info("the nodes hold the same state", index=own_digest.index, nodes=nodes, silent=silent)
            self._silent, self._has_differed = set(), False
