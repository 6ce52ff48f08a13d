"""Periodic comparison of the nodes' whole states.

The chain digest, which is compared with every acknowledgement, detects a node that has computed something else. It does not
detect a value that was damaged on disk. So the leader logs a marker every `interval_s`, plus or minus a quarter. Every node
computes a digest of its whole state at the marker (about a second per million keys, in a worker thread) and reports it to the
leader. A node that differs from a majority of the voters stops permanently (raft/consensus/state_reports.py and
raft/offline/diverged.py).

`keelfs cluster verify` uses its own markers, which stop no node.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Final

from keelfs.base.log import get_logger
from keelfs.base.tasks import BackgroundTasks
from keelfs.metaserver.replica.applier import Applier
from keelfs.raft.api import ClusterControl
from keelfs.raft.errors import ReplicationError

_log = get_logger(__name__)

MARKER: Final = b"self-verification"
JITTER: Final = 0.25
HURRY_S: Final = 60.0  # the shortest time between a comparison and the next hurried one
REPORTS_S: Final = 600.0  # how long the leader waits for the reports of reachable voters before it logs the outcome
_POLL_S: Final = 0.5


class SelfVerification:
    """Starts the comparisons and reports digests. Call `marked` for each marker that the state machine applies. `run` lasts as
    long as the server, and acts only while `leads` returns true."""

    def __init__(
        self,
        applier: Applier,
        cluster: ClusterControl,
        name: str,
        leads: Callable[[], bool],
        rng: random.Random,
        interval_s: float,
    ) -> None:
        self._applier = applier
        self._cluster = cluster
        self._name = name
        self._leads = leads
        self._rng = rng
        self._interval_s = interval_s
        self._reporting = BackgroundTasks()
        self._hurry_from_s = 0.0

    def marked(self, index: int, payload: bytes) -> None:
        """Report the state's digest for an applied marker, if it is one of ours."""
        if payload == MARKER:
            self._reporting.start(self._report(index), f"self-verification {index}")

    async def run(self) -> None:
        """Start comparisons periodically, until cancelled."""
        while True:
            await asyncio.sleep(self._interval_s * self._rng.uniform(1 - JITTER, 1 + JITTER))
            await self._look()

    def hurry(self) -> None:
        """Compare the states soon, because something looks damaged on this node."""
        loop = asyncio.get_running_loop()
        if self._interval_s and loop.time() >= self._hurry_from_s:
            self._hurry_from_s = loop.time() + HURRY_S
            self._reporting.start(self._look(), "hurried self-verification")

    async def close(self) -> None:
        """Cancel all tasks and wait for them."""
        await self._reporting.close()

    async def _look(self) -> None:
        if self._leads() and len(self._in_reach()) >= 2:
            await self._verify()

    async def _report(self, index: int) -> None:
        try:
            digest = await self._applier.state_digest(index)
        except LookupError as error:
            _log.info("the state was not digested for the comparison of nodes", index=index, reason=str(error))
            return
        self._cluster.report_state(index, digest.state)

    def _in_reach(self) -> set[str]:
        """The reachable voters, including this node. A comparison needs at least two."""
        progress = self._cluster.progress()
        voters = self._cluster.membership.voters
        return {name for name in voters if name == self._name or (name in progress and progress[name].reachable)}

    async def _verify(self) -> None:
        try:
            index = await self._cluster.propose_marker(MARKER)
        except ReplicationError as error:
            _log.info("the states of the nodes were not compared", reason=str(error))
            return
        voters = self._cluster.membership.voters
        until = asyncio.get_running_loop().time() + REPORTS_S
        reports = self._cluster.state_reports(index)
        while not self._in_reach() <= reports.keys() and self._leads() and asyncio.get_running_loop().time() < until:
            await asyncio.sleep(_POLL_S)
            reports = self._cluster.state_reports(index)
        if not self._leads():
            return
        silent = sorted(voters - reports.keys())
        if len(set(reports.values())) == 1:
            _log.info("the nodes hold the same state", index=index, nodes=sorted(reports), silent=silent)
        else:
            shown = {name: digest.hex()[:16] for name, digest in sorted(reports.items())}
            _log.error("the nodes do not hold the same state", index=index, digests=shown, silent=silent)
