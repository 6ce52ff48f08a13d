"""`keelfs cluster promote|remove|transfer|reconnect|finalize`: changes of a running cluster."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Annotated, Final

import typer

from keelfs.admin_client import admin, asked
from keelfs.base.console import say
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.quantity import parse_duration
from keelfs.cli.commands.shared_options import AdminOption, ServerArgument
from keelfs.config.target import server_admin_addresses
from keelfs.core.access.grant import NODE

_TOLD_S: Final = 5.0
_POLL_S: Final = 0.05

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="Name of the node.")]


def promote(
    name: NameArgument,
    server: ServerArgument = "",
    timeout: Annotated[str, typer.Option(help="How long to wait while the node makes no progress.")] = "1m",
    wait_for_groups: Annotated[bool, typer.Option(help="Also wait until it votes in the further Raft groups.")] = True,
    admin_at: AdminOption = "",
) -> None:
    """Make a learner a voter when it has caught up."""
    from keelfs.admin.node import groups, joining

    with asked(server, admin_at) as client:
        joining.promote(client, name, parse_duration(timeout), say)
        if wait_for_groups:
            groups.await_nodes(client, parse_duration(timeout), say, node=name)
    say(f"node {name} is a voter")


def remove(
    name: NameArgument,
    server: ServerArgument = "",
    force: Annotated[bool, typer.Option("--force", help="Even if the other nodes have no reachable majority.")] = False,
    admin_at: AdminOption = "",
) -> None:
    """Remove a node from the cluster."""
    from keelfs.admin.node import group_directory, groups, joining, revoking

    with asked(server, admin_at) as client:
        before, further = client.members(), groups.with_member(client, name)
        if joining.find(before, name) is None and not further:
            raise ClientError(
                f"there is no node {name!r} in the cluster; its nodes are {', '.join(m.name for m in before.members)}",
                exit_code=ExitCode.USAGE,
            )
        if not force:
            groups.require_not_last(further, name)
        has_grant = False  # the nodes of a cluster with mirrors have one
        with suppress(ClientError):
            has_grant = bool(client.grants(NODE + name).grants_json)
        if joining.find(before, name) is not None:  # first, or the node would join the other Raft groups again
            client.remove_member(name, force=force)
        groups.remove_node(further, name, force=force)
        if has_grant:
            revoking.warn_unless_copied(client, "the revocation of the node's grant")
    removal = group_directory.removal_advice({1}) if force and further else "empty its directory"
    say(f"node {name} is removed from the cluster; stop its server. Before you add it again, {removal}")


def transfer(
    server: ServerArgument = "",
    to: Annotated[str, typer.Option(help="The new leader. Default: the most up-to-date voter.")] = "",
    group: Annotated[int, typer.Option(min=1, help="The Raft group.")] = 1,
    admin_at: AdminOption = "",
) -> None:
    """Transfer leadership to another node."""
    with asked(server, admin_at) as cluster:
        reply, client = cluster.choose_leader(group, to), cluster.of_group(group)
        until = time.monotonic() + _TOLD_S
        while not reply.leader and time.monotonic() < until:  # the former leader does not know the new one yet
            time.sleep(_POLL_S)
            reply = client.members()
    say(f"node {reply.leader} leads" if reply.leader else "leadership was transferred")


def reconnect(
    server: Annotated[str, typer.Argument(metavar="SERVER", help="The present addresses of all nodes, separated by commas.")],
    timeout: Annotated[str, typer.Option(help="How long to wait for the nodes.")] = "1m",
    admin_at: AdminOption = "",
) -> None:
    """Let nodes that have new addresses find each other. No data is lost."""
    from keelfs.admin.node import cluster_view, reconnecting
    from keelfs.admin.stores import store_owner

    addresses, timeout_s = server_admin_addresses(server, admin_at), parse_duration(timeout)
    view = reconnecting.reconnect(addresses, lambda at: admin(at, cluster_view.DEADLINE_S, target=server), timeout_s)
    say(f"the cluster is at {','.join(node.client for node in view.nodes)}; use that in the URLs of mounts")
    failures = [f"node {node.name} was not found: {node.why}" for node in view.nodes if not node.answers]
    with admin(view.leader_first, target=server) as client:
        failures += [f"a store may still name the old addresses: {one}" for one in store_owner.update_records(client)]
        for one in client.mirrors():
            say(f"if the mirror at {one.admins} has lost its source, run: keelfs mirror follow --source {server} MIRROR")
    if failures:
        raise ClientError("\n".join([*failures, "correct that, and repeat the command"]), exit_code=ExitCode.PARTIAL)


def finalize(server: ServerArgument = "", admin_at: AdminOption = "") -> None:
    """End an upgrade: turn on the new release's format. Afterwards no node can go back."""
    from keelfs.admin.node import groups

    with asked(server, admin_at) as client:
        clients = client.each_group()
        for number in sorted(clients, reverse=True):  # the others must be able to copy the first group's catalog
            with groups.named(number, clients):
                reply = clients[number].finalize()
    if reply.format == reply.format_before:
        say(f"the state already has the newest format, {reply.format}")
    else:
        say(f"the state now has format {reply.format}, and had {reply.format_before}")
