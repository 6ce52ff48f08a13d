"""Volumes that move between Raft groups, and Raft groups that are lost on all nodes."""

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
from jepsen.node import Node, held_down
from jepsen.programs import is_stopped
from keelfs.admin_client import AdminClient
from keelfs.base.errors import ClientError

MOVE: Final = "move"
#: After the begin of a move, as long as one of a small volume takes on a busy machine.
_MIDDLE_S: Final = 0.6
_BETWEEN_S: Final = 2.0
_LOOK_S: Final = 0.1


class _Move(NamedTuple):
    volume: str
    source: int
    target: int

    def __str__(self) -> str:
        return f"{self.volume} from Raft group {self.source} to {self.target}"


def _choose(cluster: Cluster, admin: AdminClient, rng: random.Random) -> _Move:
    """Raises ClientError."""
    volume = rng.choice(cluster.volumes)
    source = admin.move_status(volume).group
    return _Move(volume, source, rng.choice([group for group in cluster.raft_groups if group != source]))


def _nodes(cluster: Cluster) -> dict[str, Node]:
    return {name: node for name, node in cluster.nodes.items() if isinstance(node, Node)}


def _moved(cluster: Cluster, move: _Move, what: str = "") -> Fault:
    return Fault(f"{move}{what}", lambda: "it is there" if cluster.await_rest(move.volume) == move.target else "")


def move_volume(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    move = _choose(cluster, cluster.admin, rng)
    cluster.admin.move_volume(move.volume, move.target)
    return _moved(cluster, move)


def _move_and_kill(cluster: Cluster, rng: random.Random, whose: Callable[[_Move], int]) -> Fault:
    move = _choose(cluster, cluster.admin, rng)
    leader = cluster.await_leader(whose(move))
    cluster.admin.move_volume(move.volume, move.target)
    time.sleep(after_s := rng.random() ** 2 * _MIDDLE_S)
    _nodes(cluster)[leader].tell_group(whose(move), signal.SIGKILL)
    return _moved(cluster, move, f", {leader} killed after {after_s:.2f} s")


def move_and_kill_source(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Only the process that leads the group."""
    return _move_and_kill(cluster, rng, lambda move: move.source)


def move_and_kill_target(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _move_and_kill(cluster, rng, lambda move: move.target)


def move_and_abort(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """The abort may come too late."""
    move = _choose(cluster, cluster.admin, rng)
    cluster.admin.move_volume(move.volume, move.target)
    time.sleep(rng.random() * _MIDDLE_S / 2)
    cluster.admin.abort_move(move.volume)
    return Fault(str(move), lambda: "too late, it is there" if cluster.await_rest(move.volume) == move.target else "aborted")


@contextlib.contextmanager
def moving(cluster: Cluster, rng: random.Random, note: Callable[[Kind, str], None]) -> Iterator[None]:
    """Move volumes one after the other until the block ends, whatever else is broken. `note` gets each begin and end."""
    ending = threading.Event()

    def one(admin: AdminClient) -> None:
        move = _choose(cluster, admin, rng)
        note(INVOKE, str(move))
        with contextlib.suppress(ClientError):  # it may have begun anyway
            admin.move_volume(move.volume, move.target)
        status = None
        while (status is None or status.phase != AT_REST) and not ending.wait(_LOOK_S):
            with contextlib.suppress(ClientError):
                status = admin.move_status(move.volume)
        if status is not None and status.group == move.target:
            note(OK, f"{move} (it is there)")
        else:
            note(FAIL, f"{move}: {'no answer' if status is None else status.aborted or status.phase}")

    def run() -> None:
        with contextlib.closing(cluster.admin.elsewhere(cluster.admin.addresses, hurried=True)) as admin:
            while not ending.wait(rng.random() * _BETWEEN_S):
                with contextlib.suppress(ClientError):  # the volume's group has no leader
                    one(admin)

    thread = threading.Thread(target=run, name="moves")
    thread.start()
    try:
        yield
    finally:
        ending.set()
        thread.join()


def _lose(cluster: Cluster, rng: random.Random, number: signal.Signals, effect: Callable[[list[int]], str]) -> Fault:
    """`effect` gets the processes that the group has then."""
    group, nodes = rng.choice(cluster.raft_groups), _nodes(cluster).values()
    lost = tuple(volume for volume in cluster.volumes if cluster.await_rest(volume) == group)
    wait_for(lambda: all(group in node.servers().values() for node in nodes), f"the servers of Raft group {group}")
    held_down(cluster.home, group).touch()
    if not all([node.tell_group(group, number) for node in nodes]):  # noqa: C419 - each must be told
        raise NoEffect(f"Raft group {group} did not run on all nodes")
    what = f"Raft group {group} with {' '.join(lost) or 'no volume'}"
    return Fault(what, lambda: effect([pid for node in nodes for pid, own in node.servers().items() if own == group]), lost)


def kill_group(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _lose(cluster, rng, signal.SIGKILL, lambda pids: "" if pids else "dead on all nodes")


def freeze_group(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _lose(cluster, rng, signal.SIGSTOP, lambda pids: "stands still" if pids and all(map(is_stopped, pids)) else "")
