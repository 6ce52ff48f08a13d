"""The parts of a cluster under test that only some nemeses need."""

from __future__ import annotations

from dataclasses import dataclass
from importlib.util import find_spec

from jepsen import disk


@dataclass(frozen=True, slots=True)
class Equipment:
    """What a nemesis needs besides nodes, mounts and their network. Setup is slow, so a run gets only what it needs.

    - `disks`, `clocks`: each node has its own disk, or its own fake clock.
    - `store`: file data is stored on an S3 server.
    - `names`: nodes and mounts know the nodes by name, and the lab has name servers.
    - `spare`: there is a host for one more node.
    - `mirror`, `group`, `job`: the workload must provide a mirror, a cache group, or a job that publishes checkpoints.
    - `key`: the cache group's volume is encrypted.
    - `raft_groups`: the cluster has several Raft groups.
    - `moves`: volumes move between Raft groups.
    - `session_ttl_s`: must exceed any fault plus its recovery, even on a busy machine, so that only a bug can lose data. A dead
      mount's locks are released only after this time.
    - `expiry`: the faults deliberately outlast `session_ttl_s`.
    - `restores`: the cluster is restored from its backups, and so loses acknowledged changes.
    """

    disks: bool = False
    clocks: bool = False
    store: bool = False
    names: bool = False
    spare: bool = False
    mirror: bool = False
    group: bool = False
    job: bool = False
    key: bool = False
    raft_groups: bool = False
    moves: bool = False
    session_ttl_s: int = 60
    expiry: bool = False
    restores: bool = False

    def why_unavailable(self) -> str:
        """Return the reason why this machine cannot provide the equipment, or "" if it can."""
        if self.store and find_spec("moto") is None:
            return "needs moto (make setup-dev installs it)"
        return disk.why_unavailable() if self.disks else ""
