"""One run of the simulation: workloads, faults and the final checks. It needs its own process (see clocks.py)."""

from __future__ import annotations

import asyncio
import logging
import math
import os
import shutil
import tempfile
import traceback
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import NamedTuple

from jepsen.defects import patch
from keelfs.client.session import placement
from keelfs.protos.lease_times import LEASE_S
from tests.sim.coherence import faults
from tests.sim.coherence.acls import Acls
from tests.sim.coherence.busy_times import BusyTimes
from tests.sim.coherence.cluster import SESSION_TTL_S, Cluster, make_process_deterministic
from tests.sim.coherence.defects import DEFECTS
from tests.sim.coherence.durability import WAIT_MAX_S, Durability
from tests.sim.coherence.job import Job
from tests.sim.coherence.lock_names import LockNames
from tests.sim.coherence.quotas import Quotas
from tests.sim.coherence.workload import Programs
from tests.sim.world import Violation, World

#: A new leader gives a session at most a full time to live. The rest is for its election, and for a slow sweep of the sessions.
_SETTLING_S = SESSION_TTL_S + 5
SINGLE_FAILURE = "single_failure"  # in `Plan.first_faults`


class Plan(NamedTuple):
    """The options of a run; __main__.py explains them."""

    seconds: float
    mounts: int | None
    first_faults: Sequence[str]
    defect: str | None


class _Trace(logging.Handler):
    """Adds the logs of nodes and mounts to the trace. They contain temporary paths, so they are left out of its hash."""

    def __init__(self, world: World) -> None:
        super().__init__()
        self._world = world

    def emit(self, record: logging.LogRecord) -> None:
        self._world.lines.append(f"{self._world.now:10.6f} log: {self.format(record)}")


def run_seed(seed: int, plan: Plan, verbose: bool) -> tuple[bool, str]:
    """Run one seed, and return whether it passed and its report."""
    world = World(seed, verbose)
    logging.root.handlers = [_Trace(world) if verbose else logging.NullHandler()]
    logging.root.setLevel(logging.INFO)
    os.umask(0o022)
    make_process_deterministic(world)
    if seed % 3 == 2:  # the mounts keep standby connections
        patch(placement, CROWD=-1)
    if plan.defect:
        DEFECTS[plan.defect]()
    # LMDB's syncs cost nothing in /dev/shm. But a container has only 64 MiB there, which is less than a server's reserve.
    parent = "/dev/shm" if shutil.disk_usage("/dev/shm").free > 1 << 30 else None
    with tempfile.TemporaryDirectory(prefix="keelfs-sim-", dir=parent) as home:
        os.environ["XDG_STATE_HOME"] = home  # for files that are set aside
        try:
            passed, summary = True, _run(world, Path(home), plan)
        except Exception as error:
            is_plain = isinstance(error, Violation) and error.__cause__ is None
            passed, summary = False, f"FAILED at {world.now:.3f} s: {error if is_plain else traceback.format_exc()}"
    return passed, "\n".join([*world.lines, f"seed {seed}: {summary}"])


def _run(world: World, home: Path, plan: Plan) -> str:
    rng = world.rng("faults")
    nodes = rng.choice((3, 3, 3, 5))
    mounts = plan.mounts or nodes + rng.randint(0, 3)
    cluster = Cluster(world, home, nodes, mounts, colocated=nodes if world.seed % 4 in (1, 2) else 0)
    programs, durability, quotas = Programs(cluster), Durability(cluster), Quotas(cluster)
    workloads = (programs, durability, quotas, Acls(cluster), Job(cluster), LockNames(cluster), BusyTimes(cluster))
    tasks = [cluster.programs.create_task(workload.work()) for workload in workloads]
    for task in tasks:
        task.add_done_callback(asyncio.Task.result)  # a violation ends the run at once
    _inject_faults(cluster, plan, rng)
    cluster.is_working = False
    for task in tasks:
        cluster.complete(task, "an operation")
    programs.check()

    cluster.run(quotas.reserve_and_die(), "a write")
    cluster.settled_s = world.now + _SETTLING_S
    world.run_until(cluster.settled_s)
    for mount in cluster.mounts:
        cluster.run(mount.sync(), f"the last sync of client {mount.number}")
    cluster.run(durability.check(), "reading what was written")
    cluster.run(quotas.check(), "filling the quota")
    cluster.check_replicas()
    if not cluster.counts["through proxies"]:
        raise Violation("no proxy has served a mount, so the run proves nothing")
    counts = ", ".join(f"{count} {event}" for event, count in sorted(cluster.counts.items()))
    return f"{counts}; {world.now:.0f} s, trace {world.trace_hash}"


def _inject_faults(cluster: Cluster, plan: Plan, rng: Random) -> None:
    world = cluster.world
    ends_s = world.now + plan.seconds
    world.run_until(world.now + 2)
    for name in plan.first_faults:
        if name == SINGLE_FAILURE:
            _fail_one_machine(cluster, rng)
        else:
            _inject_and_heal(cluster, [faults.BY_NAME[name]], rng)
        world.run_until(world.now + 2)
    while world.now + 1 < ends_s:
        if rng.random() < 0.2:
            _fail_one_machine(cluster, rng)
        else:
            _inject_and_heal(cluster, rng.sample(faults.FAULTS, rng.randint(1, 3)), rng)
        world.run_until(world.now + rng.uniform(0.5, 8))


def _fail_one_machine(cluster: Cluster, rng: Random) -> None:
    """Let a mount or its machine die in a cluster that has recovered from all else. Nothing excuses a loss or a long wait."""
    world = cluster.world
    world.run_until(max(world.now, cluster.healed_s + LEASE_S + 3))
    cluster.settled_s = cluster.healed_s = math.inf
    began_s = world.now
    cluster.single_failures.append((began_s, math.inf))
    for fault in (faults.slow_store,) * (rng.random() < 0.3) + (rng.choice((*[faults.lose_machine] * 3, faults.kill_mount)),):
        world.trace(f"fault: only {fault.__name__} {fault(cluster, cluster.nodes[0], rng)}")
        world.run_until(world.now + rng.uniform(0, 1))
    world.run_until(world.now + WAIT_MAX_S + 0.5)
    world.trace("fault: all mended")
    faults.heal(cluster)
    cluster.single_failures[-1], cluster.healed_s = (began_s, world.now), world.now
    cluster.counts["single failures"] += 1


def _inject_and_heal(cluster: Cluster, chosen_faults: list, rng: Random) -> None:
    world = cluster.world
    cluster.settled_s = cluster.healed_s = math.inf
    for fault in chosen_faults:
        leaders = [node for node in cluster.nodes if node.leads and rng.random() < 0.5]
        world.trace(f"fault: {fault.__name__} {fault(cluster, rng.choice(leaders or cluster.nodes), rng)}")
        world.run_until(world.now + rng.choice((0, 0.01, 0.5)))
        cluster.counts[fault.__name__] += 1
    is_outage = any(fault in faults.OUTAGES for fault in chosen_faults)
    world.run_until(world.now + rng.uniform(0.1, 7) + (SESSION_TTL_S + 2 if is_outage else 0))
    world.trace("fault: all mended")
    faults.heal(cluster)
    cluster.healed_s = world.now
