"""Checks the invariants of a server's data directory while no server runs."""

from __future__ import annotations

import asyncio
from pathlib import Path

from keelfs.core import invariants
from keelfs.metaserver.replica.applier import Applier
from keelfs.metaserver.store.layered import LayeredStore
from keelfs.raft.cluster.replicator import running_alone


def violations(data: Path) -> list[str]:
    """Recover in memory, as a server would after a crash, and check every invariant. The state on disk stays as it is."""
    return asyncio.run(_violations(data))


async def _violations(data: Path) -> list[str]:
    store = LayeredStore.open(data / "state", create=False)
    try:
        async with running_alone(data, Applier(store)):
            return [str(violation) for violation in invariants.check(store)]
    finally:
        store.close()


def state_violations(data: Path) -> list[str]:
    """Check the invariants of the checkpoint that a node has left on disk, without replaying its log."""
    store = LayeredStore.open(data / "state", create=False)
    try:
        return [str(violation) for violation in invariants.check(store)]
    finally:
        store.close()
