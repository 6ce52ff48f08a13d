"""`keelfs cluster promote|remove|transfer|reconnect|finalize`: changes of a running cluster."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Annotated, Final

import typer

from keelfs.base import pods
from keelfs.base.console import command, say
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.quantity import parse_duration
from keelfs.cli.commands.shared_options import AdminOption, ForceOption, ServerArgument
from keelfs.config.target import server_admin_addresses
from keelfs.core.access.grant import NODE
from keelfs.core.cluster import formats
from keelfs.rpc.admin_client import admin, cluster_client

_NEW_LEADER_TIMEOUT_S: Final = 5.0
_POLL_S: Final = 0.05

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="Name of the node.")]


def promote(
    name: NameArgument,
    server: ServerArgument = "",
    timeout: Annotated[str, typer.Option(help="How long to wait while the node makes no progress.")] = "1m",
    wait_for_groups: Annotated[bool, typer.Option(help="Also wait until it votes in the other Raft groups.")] = True,
    force: ForceOption = False,
    admin_at: AdminOption = "",
) -> None:
    """Promote a learner to a voter once it has caught up."""
    from keelfs.admin.node import groups, joining, objections

    with cluster_client(server, admin_at) as client:
        member = joining.find(client.members(), name)
        if not force and not (member is not None and member.voter):
            objections.require(client, lambda view: objections.to_voter(view, name))
        joining.promote(client, name, parse_duration(timeout), say)
        if wait_for_groups:
            groups.await_nodes(client, parse_duration(timeout), say, node=name)
    say(f"node {name} is a voter")


def remove(
    name: NameArgument,
    server: ServerArgument = "",
    force: Annotated[bool, typer.Option("--force", help="Even if other voters have faults, or no reachable majority.")] = False,
    admin_at: AdminOption = "",
) -> None:
    """Remove a node from the cluster."""
    from keelfs.admin.node import group_directory, groups, joining, objections, revoking

    with cluster_client(server, admin_at) as client:
        membership, other_groups = client.members(), groups.groups_with_member(client, name)
        if joining.find(membership, name) is None and not other_groups:
            names = ", ".join(member.name for member in membership.members)
            raise ClientError(f"there is no node {name!r} in the cluster; its nodes are {names}", exit_code=ExitCode.USAGE)
        if not force:
            groups.require_other_voter(other_groups, name)
            also = "removes the node even if that leaves a Raft group without a reachable majority"
            objections.require(client, lambda view: objections.to_removal(view, name), force_also=also)
        has_grant = False  # nodes have grants if the cluster has mirrors, but a mirror cannot revoke one
        with suppress(ClientError):
            has_grant = bool(client.grants(NODE + name).grants_json) and not client.mirror_status().is_mirror
        # Begin with the first Raft group. Otherwise the node would rejoin the other groups.
        if joining.find(membership, name) is not None:
            client.remove_member(name, force=force)
        groups.remove_node(other_groups, name, force=force)
        if has_grant:
            revoking.warn_unless_copied(client, "the revocation of the node's grant")
    removal = group_directory.removal_advice({1}) if force and other_groups else "empty its directory"
    advice = pods.choose(
        f"stop its server. Before you add it again, {removal}", f"lower the chart's meta.replicas, or {pods.replace_node('it')}"
    )
    say(f"node {name} is removed from the cluster; {advice}")


def transfer(
    server: ServerArgument = "",
    to: Annotated[str, typer.Option(help="The new leader. Default: the most up-to-date healthy voter.")] = "",
    group: Annotated[int, typer.Option(min=1, help="The Raft group.")] = 1,
    force: ForceOption = False,
    admin_at: AdminOption = "",
) -> None:
    """Transfer leadership to another node."""
    from keelfs.admin.node import groups, objections

    with cluster_client(server, admin_at) as cluster:
        if not force:
            view = objections.require(cluster, lambda view: objections.to_leader(view, group, to))
            to = to or objections.choose_leader(view, group)
        client = cluster.of_group(group)
        term = client.members().term
        with groups.errors_with_group(group, cluster.each_group()):
            reply = cluster.choose_leader(group, to)
        deadline = time.monotonic() + _NEW_LEADER_TIMEOUT_S
        while not reply.leader and time.monotonic() < deadline:  # the former leader does not know the new one yet
            time.sleep(_POLL_S)
            reply = client.members()
    if to and reply.leader == to and reply.term == term:
        say(f"node {to} leads already")
    else:
        say(f"node {reply.leader} leads" if reply.leader else "leadership was transferred")


def reconnect(
    server: Annotated[str, typer.Argument(metavar="SERVER", help="The current addresses of all nodes, separated by commas.")],
    timeout: Annotated[str, typer.Option(help="How long to wait for the nodes.")] = "1m",
    admin_at: AdminOption = "",
) -> None:
    """Reconnect nodes whose addresses have changed. No data is lost."""
    from keelfs.admin.node import cluster_view, reconnecting
    from keelfs.admin.stores import store_owner

    addresses, timeout_s = server_admin_addresses(server, admin_at), parse_duration(timeout)
    view = reconnecting.reconnect(addresses, lambda address: admin(address, cluster_view.DEADLINE_S, target=server), timeout_s)
    say(f"the cluster is at {','.join(node.client for node in view.nodes)}; use that in the URLs of mounts")
    failures = [f"node {node.name} was not found: {node.why}" for node in view.nodes if not node.answers]
    with admin(view.leader_first, target=server) as client:
        failures += [f"a store may still name the old addresses: {problem}" for problem in store_owner.update_records(client)]
        for mirror in client.mirrors():
            follow = command("mirror", "follow", "--source", server, "MIRROR")
            say(f"if the mirror at {mirror.admins} has lost its source, run: {follow}")
    if failures:
        raise ClientError("\n".join([*failures, "correct that, and repeat the command"]), exit_code=ExitCode.PARTIAL)


def finalize(server: ServerArgument = "", force: ForceOption = False, admin_at: AdminOption = "") -> None:
    """Finish an upgrade by enabling the new release's format. Afterwards no node can be downgraded."""
    from keelfs.admin.node import groups, objections

    with cluster_client(server, admin_at) as client:
        if not force:
            objections.require(client, objections.to_finalizing)
        clients = client.each_group()
        # Finalize the first Raft group last, because the other groups must stay able to copy its catalog.
        for number in sorted(clients, reverse=True):
            with groups.errors_with_group(number, clients):
                reply = clients[number].finalize()
    if reply.format == reply.format_before:
        say(f"the state already has the newest format, {reply.format}")
    else:
        say(f"the state now has format {reply.format}, and had {reply.format_before}")
    if reply.format_before < formats.V0_6 <= reply.format:  # it can refuse what worked before
        say(
            "default quotas now limit existing users and groups too, and each grant is for one directory; `keelfs status` "
            "names the quotas that are full, and `keelfs grant list` the grants whose directory is gone"
        )
