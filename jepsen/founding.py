"""Bootstraps a cluster whose nodes a harness or a test runs itself, with the same steps as `keelfs up`."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Final

from jepsen.programs import Program, ProgramError, start_all
from keelfs.admin.node import groups, joining
from keelfs.admin.node.local_plan import LocalNode, LocalPlan
from keelfs.admin.node.node_directory import found_new_cluster
from keelfs.client.volume_url import parse_address
from keelfs.rpc.admin_client import AdminClient
from keelfs.tls.certificates import make_ca, make_client, make_node

TIMEOUT_S: Final = 120.0  # generous, because the machine may be busy
_POLL_S: Final = 0.05


def make_certificates(certs: Path, nodes: Iterable[LocalNode]) -> None:
    """Create a CA, a certificate for each node, and a client certificate named "admin"."""
    make_ca(certs)
    for node in nodes:
        make_node(certs, node.name, [parse_address(node.listen).host, "127.0.0.1"])
    make_client(certs, "admin")


def found_cluster(
    plan: LocalPlan,
    programs: Mapping[str, Program],
    connect: Callable[[str], AbstractContextManager[AdminClient]],
    learners: int = 0,
) -> None:
    """Bootstrap a cluster on the first node, and join the others to it.

    On return, all nodes are running, and all but the last `learners` are voters. Raises ProgramError, ClientError.
    """
    found_new_cluster(plan.data(plan.nodes[0]), plan.settings(plan.nodes[0]))
    start_and_join(plan, programs, connect, learners)


def add_groups(client: AdminClient, count: int) -> None:
    """Grow a running cluster to `count` Raft groups, and wait until all nodes have joined them.

    The plan must reserve their ports (`local_plan.make_cluster`). Killing a node leaves the servers of these groups running
    (`local_plan.group_servers`). Raises ClientError.
    """
    deadline_s = time.monotonic() + TIMEOUT_S
    while not all(member.reachable for member in groups.leader_view(client).members) and time.monotonic() < deadline_s:
        time.sleep(_POLL_S)  # the leader must know the release of each learner
    groups.add_up_to(client, count)
    groups.await_nodes(client, TIMEOUT_S, lambda text: None)


def start_and_join(
    plan: LocalPlan,
    programs: Mapping[str, Program],
    connect: Callable[[str], AbstractContextManager[AdminClient]],
    learners: int = 0,
) -> None:
    """Start the first node, whose data directory must be initialized, and join the others as `found_cluster` does."""
    first, *rest = plan.nodes
    programs[first.name].start()
    with connect(first.admin) as leader:
        deadline_s = time.monotonic() + TIMEOUT_S
        while not leader.members().leader:
            if time.monotonic() > deadline_s:
                raise ProgramError(f"{first.name} is not the leader after {TIMEOUT_S:g} s; see {programs[first.name].log}")
            time.sleep(_POLL_S)
        for node in rest:
            joining.add(leader, plan.data(node), plan.settings(node))
        start_all([programs[node.name] for node in rest])
        for node in rest[: len(rest) - learners]:
            joining.promote(leader, node.name, TIMEOUT_S)
