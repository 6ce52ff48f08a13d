"""Name servers are slow or dead, while nodes restart and everybody has to connect again.

Any cluster recovers once the name servers are back. So each fault demands the recovery while they are still away.
"""

from __future__ import annotations

import contextlib
import random
from typing import Final

from jepsen.cluster import Cluster, wait_for
from jepsen.faults import nodes
from jepsen.faults.fault import Fault
from jepsen.name_servers import DEAD
from keelfs.base.errors import ClientError

_RECOVERY_S: Final = 40.0
_SLOW_S: Final = (3.0, 4.8)  # the C library asks the next server after 5 s


def _restart_under(cluster: Cluster, delays_s: tuple[float, float], names: list[str], what: str, *, kills: bool) -> Fault:
    """Restart the nodes one after the other. Raises ClusterError unless the others take over, and each node joins again."""
    servers = cluster.name_servers
    assert servers is not None
    before, servers.delays_s = servers.affected, delays_s
    for name in names:
        if kills:
            nodes.kill(cluster, [name])
        else:
            cluster.nodes[name].stop()
        _await_service(cluster, len(cluster.nodes) - 1, f"without {name}, while {what}")
        cluster.nodes[name].start()
        _await_service(cluster, len(cluster.nodes), f"after the restart of {name}, while {what}")
    return Fault(what, lambda: f"{servers.affected - before} queries" if servers.affected > before else "")


def _await_service(cluster: Cluster, voters: int, when: str) -> None:
    def serves() -> bool:
        with contextlib.suppress(ClientError):
            if all(cluster.view(group).reachable_voters >= voters for group in cluster.raft_groups):
                return not cluster.absent_mounts()
        return False

    wait_for(serves, f"{voters} connected voters and all mounts {when}", _RECOVERY_S)


def first_name_server_dead(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Do a rolling restart, while each lookup takes 5 s."""
    names = rng.sample(sorted(cluster.nodes), len(cluster.nodes))
    return _restart_under(cluster, (DEAD, 0.0), names, "the first name server is dead", kills=False)


def slow_name_servers(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    delay_s = rng.uniform(*_SLOW_S)
    return _restart_under(cluster, (delay_s, delay_s), [leader], f"the name servers take {delay_s:.1f} s", kills=True)


def all_name_servers_dead(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _restart_under(cluster, (DEAD, DEAD), [leader], "all name servers are dead", kills=True)
