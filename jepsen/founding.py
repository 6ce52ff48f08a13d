"""Makes a cluster of nodes that a harness or a test runs itself, as `keelfs up` does with its own children."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Final

from jepsen.programs import Program, ProgramError, start_all
from keelfs.admin.node import groups, joining
from keelfs.admin.node.local_plan import LocalNode, LocalPlan
from keelfs.admin.node.node_directory import found
from keelfs.admin_client import AdminClient
from keelfs.client.volume_url import parse_address
from keelfs.tls.certificates import make_ca, make_client, make_node

PATIENCE_S: Final = 120.0  # on a machine that has other work
_LOOK_S: Final = 0.05


def make_certificates(certs: Path, nodes: Iterable[LocalNode]) -> None:
    """Of an authority, of each node, and of a client."""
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
    """On the first node; the others join it. All run on return, and all but the last `learners` vote. Raises ProgramError,
    ClientError."""
    found(plan.data(plan.nodes[0]), plan.settings(plan.nodes[0]))
    start_and_join(plan, programs, connect, learners)


def add_groups(client: AdminClient, count: int) -> None:
    """Give a running cluster so many Raft groups, complete on return. The plan must have room for their ports
    (`local_plan.make_cluster`). A killed node leaves their servers running (`local_plan.group_servers`). Raises ClientError."""
    until = time.monotonic() + PATIENCE_S
    while not all(one.reachable for one in groups.led(client).members) and time.monotonic() < until:
        time.sleep(_LOOK_S)  # the leader must know the release of each learner
    groups.add_up_to(client, count)
    groups.await_nodes(client, PATIENCE_S, lambda text: None)


def start_and_join(
    plan: LocalPlan,
    programs: Mapping[str, Program],
    connect: Callable[[str], AbstractContextManager[AdminClient]],
    learners: int = 0,
) -> None:
    """The same, when the first node has its data already."""
    first, *rest = plan.nodes
    programs[first.name].start()
    with connect(first.admin) as leader:
        until = time.monotonic() + PATIENCE_S
        while not leader.members().leader:
            if time.monotonic() > until:
                raise ProgramError(f"{first.name} does not lead after {PATIENCE_S:g} s; see {programs[first.name].log}")
            time.sleep(_LOOK_S)
        for node in rest:
            joining.add(leader, plan.data(node), plan.settings(node))
        start_all([programs[node.name] for node in rest])
        for node in rest[: len(rest) - learners]:
            joining.promote(leader, node.name, PATIENCE_S)
