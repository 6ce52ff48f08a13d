"""The parts of a cluster under test that only some nemeses need."""

from __future__ import annotations

from dataclasses import dataclass
from importlib.util import find_spec

from jepsen import disk


@dataclass(frozen=True, slots=True)
class Equipment:
    """What a nemesis needs besides nodes, mounts and their network. Only that is made: it takes time.

    `disks` and `clocks`: one for each node. `store`: files are in a bucket on a server. `spare`: room for one more node.
    `mirror`: a mirror of the cluster, which the workload has to bring. `group`: the same for a cache group. `key`: the
    volume of that group is encrypted. `raft_groups`: more than one. `moves`: volumes change their Raft group.

    `session_ttl_s`: longer than any fault lasts with what mends it, also on a busy machine, so that nothing is lost but by a
    defect. What a dead mount had locked is free only then. `expiry`: the faults are meant to outlast it.
    `restores`: the cluster is restored from its backups, and so loses acknowledged changes.
    """

    disks: bool = False
    clocks: bool = False
    store: bool = False
    spare: bool = False
    mirror: bool = False
    group: bool = False
    key: bool = False
    raft_groups: bool = False
    moves: bool = False
    session_ttl_s: int = 60
    expiry: bool = False
    restores: bool = False

    def why_not(self) -> str:
        """Why this machine cannot have it; "" when it can."""
        if self.store and find_spec("moto") is None:
            return "needs moto (make setup-dev installs it)"
        return disk.why_not() if self.disks else ""
