"""Kills and pauses, each within what KeelFS promises to survive without a loss."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from tests.kit.real.held_mounts import children
from tests.kit.waiting import let_pass, wait_for
from tests.system.whole.plan import Kind, verb
from tests.system.whole.step import Step
from tests.system.whole.verbs import files
from tests.system.whole.world import GROUPS, HELD, PLAIN

#: The pauses range from shorter than an election to longer than a lease.
_PAUSES_S: Final = (0.3, 2, 7)


def _server(step: Step, *, leads: bool, group: int = 0) -> tuple[str, int]:
    """Pick the leader or a follower of `group` (by default a random one), and return (node, group)."""
    group = group or step.pick(GROUPS)
    step.log(f"{'the leader' if leads else 'a follower'} of group {group}")
    leader = step.world.leaders()[group]
    return step.pick([node for node in step.world.cluster.nodes if (node == leader) == leads]), group


def _kill_servers(step: Step, servers: Iterable[tuple[str, int]]) -> None:
    """Kill the given (node, group) servers, and wait until the cluster has recovered.

    Only servers of the first group are restarted here, because they restart the other servers of their node.
    """
    world = step.world
    pids = {server: world.server_pid(*server) for server in servers}
    for pid in pids.values():
        os.kill(pid, signal.SIGKILL)
    wait_for(lambda: not any(Path(f"/proc/{pid}/cwd").exists() for pid in pids.values()), "the servers to die")
    if nodes := [node for node, group in pids if group == 1]:
        world.cluster.kill(*nodes)
        let_pass(step.pick(_PAUSES_S[:2]), "the others go on without it")
        world.cluster.start_nodes(nodes)
    world.leaders()


def _pause(step: Step, pid: int) -> None:
    seconds = step.pick(_PAUSES_S)
    step.log(f"for {seconds} s")
    os.kill(pid, signal.SIGSTOP)
    try:
        let_pass(seconds, "the pause")
    finally:
        with contextlib.suppress(ProcessLookupError):  # another lane has failed, and the run has ended
            os.kill(pid, signal.SIGCONT)


@verb(Kind.FAULT, weight=3)
def kill_leader(step: Step) -> None:
    kill_leader_of(step, step.pick(GROUPS))


def kill_leader_of(step: Step, group: int) -> None:
    _kill_servers(step, [_server(step, leads=True, group=group)])
    step.model.ages.record_event(
        "a failover", *(volume for volume, volume_group in step.model.groups.items() if volume_group == group)
    )


@verb(Kind.FAULT, weight=1)
def kill_follower(step: Step) -> None:
    _kill_servers(step, [_server(step, leads=False)])


@verb(Kind.FAULT, weight=1)
def kill_node(step: Step) -> None:
    """Kill the servers of all Raft groups on a leader's node."""
    node, _ = _server(step, leads=True)
    _kill_servers(step, [(node, group) for group in GROUPS])


@verb(Kind.FAULT, weight=1)
def pause_leader(step: Step) -> None:
    _pause(step, step.world.server_pid(*_server(step, leads=True)))
    step.world.leaders()


@verb(Kind.FAULT, weight=1)
def kill_mirror(step: Step) -> None:
    step.log("its first group")
    step.world.mirror.server.kill()
    step.world.mirror.server.start()


@verb(Kind.FAULT, weight=4)
def kill_worker(step: Step) -> None:
    step.log(f"of {HELD}")
    step.world.held.crash()


@verb(Kind.FAULT, weight=2)
def pause_idle_mount(step: Step) -> None:
    world = step.world
    [pid] = children(world.held.holder) if step.mount == PLAIN else [world.cluster.mounts[PLAIN].pid]
    _pause(step, pid)


@verb(Kind.ALONE, weight=1)
def kill_mount(step: Step) -> None:
    """Kill and restart the mount without takeover, just after it has closed files. The new process reuses its disk cache."""
    world = step.world
    step.log(PLAIN)
    world.sync([PLAIN])  # a leader may have died just before, and only the death of both may lose changes
    world.close_files(step.model.open_on(PLAIN))
    world.submounts[PLAIN].check()
    files.burst(Step(world, step.rng.getrandbits(32), step.number, PLAIN, step.log, step.is_disturbed))
    world.submounts.pop(PLAIN).close()
    world.cluster.kill_mount(PLAIN)
    world.mount(PLAIN)
