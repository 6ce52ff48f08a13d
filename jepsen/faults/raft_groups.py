"""Faults that move volumes between Raft groups, or take down one Raft group on all nodes."""

from __future__ import annotations

import contextlib
import random
import signal
import threading
import time
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from jepsen.cluster import AT_REST, Cluster, wait_for
from jepsen.faults.fault import Fault, NoEffect
from jepsen.history import FAIL, INVOKE, OK, Kind
from jepsen.node import Node, down_marker
from jepsen.programs import is_stopped
from keelfs.base.errors import ClientError
from keelfs.rpc.admin_client import AdminClient

MOVE: Final = "move"
#: About how long it takes to move a small volume on a busy machine. Faults strike within this time.
_MOVE_S: Final = 0.6
_PAUSE_MAX_S: Final = 2.0
_POLL_S: Final = 0.1


class _Move(NamedTuple):
    volume: str
    source: int
    target: int

    def __str__(self) -> str:
        return f"{self.volume} from Raft group {self.source} to {self.target}"


def _choose(cluster: Cluster, admin: AdminClient, rng: random.Random) -> _Move:
    """Choose a random volume, and another Raft group to move it to. Raises ClientError."""
    volume = rng.choice(cluster.volumes)
    source = admin.move_status(volume).group
    return _Move(volume, source, rng.choice([group for group in cluster.raft_groups if group != source]))


def _nodes(cluster: Cluster) -> dict[str, Node]:
    return {name: node for name, node in cluster.nodes.items() if isinstance(node, Node)}


def _move_fault(cluster: Cluster, move: _Move, detail: str = "") -> Fault:
    return Fault(f"{move}{detail}", lambda: "moved" if cluster.await_move_end(move.volume) == move.target else "")


def move_volume(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    move = _choose(cluster, cluster.admin, rng)
    cluster.admin.move_volume(move.volume, move.target)
    return _move_fault(cluster, move)


def _move_and_kill(cluster: Cluster, rng: random.Random, victim_group: Callable[[_Move], int]) -> Fault:
    move = _choose(cluster, cluster.admin, rng)
    leader = cluster.await_leader(victim_group(move))
    cluster.admin.move_volume(move.volume, move.target)
    time.sleep(after_s := rng.random() ** 2 * _MOVE_S)
    _nodes(cluster)[leader].signal_group(victim_group(move), signal.SIGKILL)
    return _move_fault(cluster, move, f", {leader} killed after {after_s:.2f} s")


def move_and_kill_source(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Start a move, and kill the source group's leader process, but not the rest of its node."""
    return _move_and_kill(cluster, rng, lambda move: move.source)


def move_and_kill_target(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _move_and_kill(cluster, rng, lambda move: move.target)


def move_and_abort(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Start a move and try to abort it. The move may complete first."""
    move = _choose(cluster, cluster.admin, rng)
    cluster.admin.move_volume(move.volume, move.target)
    time.sleep(rng.random() * _MOVE_S / 2)
    cluster.admin.abort_move(move.volume)
    return Fault(
        str(move), lambda: "too late, already moved" if cluster.await_move_end(move.volume) == move.target else "aborted"
    )


@contextlib.contextmanager
def moving_volumes(cluster: Cluster, rng: random.Random, note: Callable[[Kind, str], None]) -> Iterator[None]:
    """Move volumes one at a time throughout the block, despite other faults. `note` records each invocation and completion."""
    stop = threading.Event()

    def move_once(admin: AdminClient) -> None:
        move = _choose(cluster, admin, rng)
        note(INVOKE, str(move))
        with contextlib.suppress(ClientError):  # it may have begun anyway
            admin.move_volume(move.volume, move.target)
        status = None
        while (status is None or status.phase != AT_REST) and not stop.wait(_POLL_S):
            with contextlib.suppress(ClientError):
                status = admin.move_status(move.volume)
        if status is not None and status.group == move.target:
            note(OK, f"{move} (moved)")
        else:
            note(FAIL, f"{move}: {'no answer' if status is None else status.aborted or status.phase}")

    def run() -> None:
        with contextlib.closing(cluster.admin.elsewhere(cluster.admin.addresses, hurried=True)) as admin:
            while not stop.wait(rng.random() * _PAUSE_MAX_S):
                with contextlib.suppress(ClientError):  # the volume's group has no leader
                    move_once(admin)

    thread = threading.Thread(target=run, name="moves")
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def _take_down_group(cluster: Cluster, rng: random.Random, number: signal.Signals, effect: Callable[[list[int]], str]) -> Fault:
    """Signal a random Raft group's server on every node. `effect` gets the group's process IDs just before healing."""
    group, nodes = rng.choice(cluster.raft_groups), _nodes(cluster).values()
    lost = tuple(volume for volume in cluster.volumes if cluster.await_move_end(volume) == group)
    wait_for(lambda: all(group in node.servers().values() for node in nodes), f"the servers of Raft group {group}")
    down_marker(cluster.home, group).touch()
    if not all([node.signal_group(group, number) for node in nodes]):  # noqa: C419 - signal every node
        raise NoEffect(f"Raft group {group} did not run on all nodes")
    description = f"Raft group {group} with {' '.join(lost) or 'no volume'}"
    return Fault(
        description,
        lambda: effect([pid for node in nodes for pid, server_group in node.servers().items() if server_group == group]),
        lost,
    )


def kill_group(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _take_down_group(cluster, rng, signal.SIGKILL, lambda pids: "" if pids else "dead on all nodes")


def freeze_group(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _take_down_group(cluster, rng, signal.SIGSTOP, lambda pids: "paused" if pids and all(map(is_stopped, pids)) else "")
