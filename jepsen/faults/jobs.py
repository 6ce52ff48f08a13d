"""The machine of a job's rank loses power. The faults follow the history of the workload `checkpoints` to find their moment."""

from __future__ import annotations

import json
import os
import random
import shutil
import signal
import time
from typing import Final

from jepsen.checkers.checkpoints import PUBLISH
from jepsen.cluster import Cluster
from jepsen.faults.fault import Fault
from jepsen.faults.nodes import kill

_PUBLISHED: Final = f'"kind":"ok","op":"{PUBLISH}"'
_WAIT_S: Final = 90.0  # after a double failure, the job waits until the victim's session has expired
_POLL_S: Final = 0.005
_CYCLE_S: Final = 4.0  # about the time from one checkpoint to the next


def lose_rank_after_publish(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Choose the publisher, or more often the last rank at the barrier, which has had the least time to write back."""
    ranks = _await_publish(cluster)
    return _lose_power(cluster, ranks[0] if rng.random() < 0.2 else ranks[-1], rng)


def lose_rank_and_leader(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """The double failure, which may lose the rank's last files."""
    client = _await_publish(cluster)[-1]
    cluster.mounts[client].send_signal(signal.SIGSTOP)
    lost_s = time.monotonic()
    kill(cluster, [leader])
    return _lose_power(cluster, client, rng)._replace(what=f"{client} {leader}", began_s=lost_s)


def lose_client_at_any_time(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    _await_publish(cluster)  # so that the job has recovered from the last loss
    time.sleep(rng.random() * _CYCLE_S)
    return _lose_power(cluster, rng.choice(sorted(cluster.mounts)), rng)


def _await_publish(cluster: Cluster) -> list[str]:
    """Wait for the next publish, and return the hosts of its publisher and ranks. If none comes, return all clients."""
    history, deadline_s = cluster.home / "work0.events", time.monotonic() + _WAIT_S
    if not history.exists():  # `python -m jepsen health` runs no job
        return sorted(cluster.mounts)
    with open(history, encoding="utf-8") as lines:
        lines.seek(0, os.SEEK_END)
        while time.monotonic() < deadline_s:
            line = lines.readline()
            if not line:
                time.sleep(_POLL_S)
            elif _PUBLISHED in line and line.startswith("{") and line.endswith("\n"):
                return [f"client{number}" for number in json.loads(line)["value"]]
    return sorted(cluster.mounts)


def _lose_power(cluster: Cluster, client: str, rng: random.Random) -> Fault:
    """Kill a mount so that no packet tells the servers, and wipe its cache. Healing mounts again on the same machine."""
    cluster.mounts[client].send_signal(signal.SIGSTOP)  # at once, because the rest takes a while
    lost_s = time.monotonic()
    cluster.lab.cut(client, cluster.nodes)
    cluster.lab.abort(client)  # or its kernel would deliver the last packets after the healing
    cluster.kill_mount(client)
    shutil.rmtree(cluster.home / f"{client}.cache", ignore_errors=True)
    if rng.random() < 0.5:  # without its old disk, the new mount cannot end the dead one's session
        shutil.rmtree(cluster.home / f"{client}.state", ignore_errors=True)
    return Fault(client, lambda: "" if cluster.mounts[client].runs else "dead", began_s=lost_s)
