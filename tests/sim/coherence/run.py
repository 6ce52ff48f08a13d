"""One run: mounts on all nodes, programs, faults, and the verdict. It needs a process of its own (clocks.py)."""

from __future__ import annotations

import logging
import os
import tempfile
import traceback
from operator import attrgetter
from pathlib import Path

from jepsen.checkers import trees
from jepsen.defects import DEFECTS, patch
from jepsen.history import FAIL
from keelfs.client.session import placement
from tests.sim.coherence import faults
from tests.sim.coherence.cluster import Cluster, replace_surroundings
from tests.sim.coherence.workload import REFUSALS, Programs
from tests.sim.world import Violation, World

_PROGRAMS = 6


class _Trace(logging.Handler):
    """Shows the logs of nodes and mounts. They name temporary paths, so they are no part of the trace's hash."""

    def __init__(self, world: World) -> None:
        super().__init__()
        self._world = world

    def emit(self, record: logging.LogRecord) -> None:
        self._world.lines.append(f"{self._world.now:10.6f} log: {self.format(record)}")


def run_seed(seed: int, seconds: float, defect: str, verbose: bool) -> tuple[bool, str]:
    """Whether it passed, and the report."""
    world = World(seed, verbose)
    logging.root.handlers = [_Trace(world) if verbose else logging.NullHandler()]
    logging.root.setLevel(logging.INFO)
    os.umask(0o022)
    replace_surroundings(world)
    if seed % 3 == 2:  # the mounts keep standby connections
        patch(placement, CROWD=-1)
    if defect:
        DEFECTS[defect].patch()
    with tempfile.TemporaryDirectory(prefix="keelfs-sim-", dir="/dev/shm") as home:  # LMDB's syncs cost nothing there
        try:
            passed, told = True, _run(world, Path(home), seconds)
        except Exception as error:
            is_plain = isinstance(error, Violation) and error.__cause__ is None
            passed, told = False, f"FAILED at {world.now:.3f} s: {error if is_plain else traceback.format_exc()}"
    return passed, "\n".join([*world.lines, f"seed {seed}: {told}"])


def _run(world: World, home: Path, seconds: float) -> str:
    rng = world.rng("faults")
    nodes = rng.choice((3, 3, 3, 5))
    cluster = Cluster(world, home, nodes, mounts=nodes + rng.randint(0, 3))
    for host, volume in zip(cluster.hosts, cluster.volumes, strict=True):
        cluster.complete(host.create_task(volume.connect()), "an attach")
    programs, count = Programs(cluster, _PROGRAMS), 0
    programs.ends_s = world.now + seconds
    world.run_until(world.now + 1)
    while world.now + 1 < programs.ends_s:
        for fault in rng.sample(faults.FAULTS, rng.randint(1, 3)):
            leaders = [node for node in cluster.nodes if node.leads and rng.random() < 0.5]
            world.trace(f"fault: {fault.__name__} {fault(cluster, rng.choice(leaders or cluster.nodes), rng)}")
            world.run_until(world.now + rng.choice((0, 0.01, 0.5)))
            count += 1
        world.run_until(world.now + rng.uniform(0.1, 7))
        world.trace("fault: all mended")
        faults.mend(cluster)
        world.run_until(world.now + rng.uniform(0.5, 8))
    for task in programs.tasks:
        cluster.complete(task, "an operation")

    history = sorted(programs.history, key=attrgetter("called"))
    if violations := trees.check(history, coherent=True):
        raise Violation(str(violations[0]))
    if errors := [one for one in history if one.kind == FAIL and one.result not in REFUSALS]:
        raise Violation(f"no error reaches a program: {errors[0]} {errors[0].result}")
    if not programs.through_proxies:
        raise Violation("no proxy has served a mount, so the run proves nothing")
    proxied = programs.through_proxies.total()
    return f"{len(history)} operations, {proxied} through proxies, {count} faults, trace {world.trace_hash}"
