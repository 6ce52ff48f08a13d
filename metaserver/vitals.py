"""Measures a node's disk, network and progress. keelfs/admin/node/health.py evaluates the measurements.

The node regularly syncs a small probe file to check that its disk works. Timing the log's syncs, as raft/fitness.py does, is
not enough: an idle node writes nothing, so it would not notice that its disk has failed or recovered.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import time
from collections import deque
from collections.abc import Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Final, Protocol

from keelfs.base.tasks import in_daemon_thread
from keelfs.protos import admin_pb2
from keelfs.raft.api import ClusterControl, LinkCounts, Replicator

INTERVAL_S: Final = 2.0
#: How many samples are kept. They must span more time than it takes to query all nodes, including unresponsive ones.
_SAMPLES: Final = 7


class _Raft(Replicator, ClusterControl, Protocol): ...


def _time_sync(path: Path) -> float:
    """Overwrite the file durably, and return how long that took. Raises OSError."""
    began_s = time.perf_counter()
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)
    try:
        os.write(descriptor, b"\0")
        os.fdatasync(descriptor)
        return time.perf_counter() - began_s
    finally:
        os.close(descriptor)


def link_evidence(samples: Sequence[LinkCounts | None]) -> admin_pb2.LinkEvidence:
    """Summarize the samples of the connections to one node. A sample is None if there was no connection."""
    # A new connection counts from 0, so pairs in which the counter drops are skipped.
    steps = [(old, new) for old, new in pairwise(samples) if old and new and old.sent <= new.sent]
    # TCP also resends packets that a busy machine acknowledges late. Such a packet arrives twice, so it counts as neither lost
    # nor duplicated.
    lost = sum((new.resent - old.resent) - (new.arrived_twice - old.arrived_twice) for old, new in steps)
    return admin_pb2.LinkEvidence(
        sent=sum(new.sent - old.sent for old, new in steps),
        lost=max(lost, 0),
        duplicated=max(-lost, 0),
        round_trip_s=min(sample.round_trip_us if sample else 0 for sample in samples) / 1e6,
    )


class Vitals:
    """The recent samples of one node."""

    def __init__(self) -> None:
        self._syncs_s = deque([0.0] * _SAMPLES, _SAMPLES)
        self._commit_indexes = deque([0] * _SAMPLES, _SAMPLES)
        self._links = deque[dict[str, LinkCounts]]([{}] * _SAMPLES, _SAMPLES)
        self._syncing_since_s: float | None = None
        self._disk_error = ""

    async def run(self, data_dir: Path, replicator: _Raft) -> None:
        """Take samples until cancelled."""
        while True:
            await asyncio.sleep(INTERVAL_S)
            self._commit_indexes.append(replicator.status().index_committed)
            self._links.append(replicator.links())
            self._syncing_since_s = time.monotonic()
            try:
                self._syncs_s.append(await in_daemon_thread(partial(_time_sync, data_dir / "state" / "probe")))
                self._disk_error = ""
            except OSError as error:
                self._disk_error = error.strerror or str(error)
            self._syncing_since_s = None

    def evidence(self) -> admin_pb2.Evidence:
        return admin_pb2.Evidence(
            sync_s=statistics.median(self._syncs_s),
            sync_pending_s=0 if self._syncing_since_s is None else time.monotonic() - self._syncing_since_s,
            disk_error=self._disk_error,
            index_due=self._commit_indexes[0],
            links={name: link_evidence([links.get(name) for links in self._links]) for name in self._links[-1]},
        )
