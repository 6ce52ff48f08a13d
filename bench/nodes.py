"""Metadata nodes without a mount: a cluster with mutual TLS, or one node with several Raft groups."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench.programs import BenchError
from keelfs.admin.node import groups, joining, local_plan
from keelfs.admin.node.processes import stop_child
from keelfs.admin.node.supervisor import JOIN_S, Supervisor
from keelfs.admin.volume.formatting import create_volume
from keelfs.base.background import spawn
from keelfs.base.errors import ClientError
from keelfs.client.session.tls import ClientTlsFiles
from keelfs.client.volume_url import Address, parse_address
from keelfs.core.cluster.catalog import FIRST
from keelfs.metaserver.groups.addresses import shifted
from keelfs.rpc.admin_client import AdminClient

LEADER = "leader"


def make_volume(nodes: ClusterNodes, name: str, store: Path) -> None:
    """Create a volume with a local directory as its store. Raises BenchError."""
    try:
        with closing(nodes.admin()) as client:
            create_volume(client, name, {"store": f"file://{store}"})
    except ClientError as error:
        raise BenchError(str(error)) from error


def start_learners(stack: ExitStack, client: AdminClient, plan: local_plan.LocalPlan, voters: int) -> None:
    """Add the plan's nodes after the first `voters`. They stop when `stack` closes. Raises ClientError."""
    for node in plan.nodes[voters:]:
        joining.add(client, plan.data(node), plan.settings(node))
        stack.callback(stop_child, spawn(["server", "--data", str(plan.data(node))], plan.log(node)))


class RaftGroups(NamedTuple):
    """One node with TLS and several Raft groups.

    `pids` lists its servers in group order. `store` is a store URL for volumes.
    """

    supervisor: Supervisor
    pids: list[int]
    store: str

    def listen(self, group: int) -> str:
        return shifted(self.supervisor.plan.nodes[0].listen, FIRST, group)

    @property
    def ports(self) -> range:
        return range(parse_address(self.listen(FIRST)).port, parse_address(self.listen(len(self.pids) + 1)).port)


@contextmanager
def raft_groups(
    home: Path, count: int, metrics: Address | None = None, *, options: tuple[str, ...] = ()
) -> Iterator[RaftGroups]:
    """Run one node with `count` Raft groups. Raises ClientError."""
    plan = local_plan.make_cluster(home, 1, count)
    local_plan.prepare(plan)
    (home / "objects").mkdir()
    with Supervisor(plan, None, partial(print, file=sys.stderr), metrics=metrics, server_options=options) as supervisor:
        supervisor.start_servers()
        with supervisor.admin() as client:
            groups.add_up_to(client, count)
            groups.await_nodes(client, JOIN_S, partial(print, file=sys.stderr))
        pids = [*local_plan.running(plan).values(), *local_plan.group_servers(plan.data(plan.nodes[0])).values()]
        yield RaftGroups(supervisor, pids, f"file://{home}/objects")


class ClusterNodes:
    """A new cluster like that of `keelfs up --nodes COUNT`: voters on loopback with mutual TLS, plus optional learners."""

    def __init__(self, home: Path, count: int, learners: int = 0, *, options: tuple[str, ...] = ()) -> None:
        """`options` are extra command-line options for the voters' servers."""
        self._options = options
        self.name = f"keelfs{count}"
        self._count = count
        self._learners = learners
        self._children = ExitStack()
        self._home = home / self.name
        self._cluster: Supervisor | None = None
        self._plan: local_plan.LocalPlan | None = None
        self.tls: ClientTlsFiles | None = None

    def start(self) -> None:
        try:
            self._plan = plan = local_plan.make_cluster(self._home, self._count + self._learners)
            local_plan.prepare(plan)
            voters = replace(plan, nodes=plan.nodes[: self._count])
            self._cluster = Supervisor(voters, None, lambda line: print(line, file=sys.stderr), server_options=self._options)
            self._cluster.start()
            with self._cluster.admin() as client:
                start_learners(self._children, client, plan, self._count)
        except ClientError as error:
            raise BenchError(str(error)) from error
        self.tls = self._plan.client_tls

    def stop(self) -> None:
        self.stop_servers()
        shutil.rmtree(self._home, ignore_errors=True)

    def stop_servers(self) -> None:
        self._children.close()
        cluster, self._cluster = self._cluster, None
        if cluster is not None:
            cluster.stop()

    def address(self) -> str:
        return next(node.listen for node in self.plan.nodes if node.name == self._leader())

    def addresses(self) -> dict[str, str]:
        """Return each node's client address, keyed by its name, or by LEADER for the leader."""
        leader = self._leader()
        return {LEADER if node.name == leader else node.name: node.listen for node in self.plan.nodes}

    def pids(self) -> dict[str, int]:
        plan, leader = self.plan, self._leader()
        return {LEADER if name == leader else name: pid for name, pid in local_plan.running(plan).items()}

    def admin(self) -> AdminClient:
        leader = self._leader()
        return AdminClient([node.admin for node in self.plan.nodes if node.name == leader], tls=self.tls)

    @property
    def plan(self) -> local_plan.LocalPlan:
        assert self._plan is not None
        return self._plan

    def _leader(self) -> str:
        try:
            with closing(AdminClient(self.plan.admin_addresses, tls=self.tls)) as client:
                leader = client.members().leader
        except ClientError as error:
            raise BenchError(str(error)) from error
        if not leader:
            raise BenchError("no node leads; the machine is too busy for a measurement")
        return leader


class ThreeNodes(ClusterNodes):
    def __init__(self, home: Path) -> None:
        super().__init__(home, 3)
