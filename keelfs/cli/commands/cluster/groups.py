"""`keelfs cluster group add|list|set|drain`: the Raft groups of a cluster."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from keelfs.base.console import emit_json, emit_table, say
from keelfs.base.errors import ClientError
from keelfs.base.quantity import parse_duration
from keelfs.cli.commands.shared_options import AdminOption, ForceOption, JsonOption, ServerArgument
from keelfs.protos import admin_pb2
from keelfs.rpc.admin_client import cluster_client

if TYPE_CHECKING:
    from keelfs.rpc.admin_client import AdminClient

_ALL: Final = "all"

GroupArgument = Annotated[int, typer.Argument(metavar="GROUP", min=1, help="Number of the Raft group.")]
NodesOption = Annotated[
    str, typer.Option(metavar="NAMES", help="The voters, separated by commas; all = the cluster's nodes, with their roles.")
]
TimeoutOption = Annotated[str, typer.Option(help="How long to wait while the nodes make no progress.")]


def _names(nodes: str) -> list[str]:
    return [] if nodes == _ALL else [name.strip() for name in nodes.split(",")]


def add(
    server: ServerArgument = "",
    nodes: NodesOption = _ALL,
    timeout: TimeoutOption = "1m",
    force: ForceOption = False,
    admin_at: AdminOption = "",
) -> None:
    """Add a Raft group, or reuse a drained one. Each group needs the next three ports on its nodes."""
    from keelfs.admin.node import groups, objections

    timeout_s = parse_duration(timeout)
    with cluster_client(server, admin_at) as client:
        if not force:
            objections.require(client, lambda view: objections.to_placement(view, _names(nodes)))
        number = groups.add(client, _names(nodes), say)
        say(f"Raft group {number} is added; its nodes start it")
        groups.await_nodes(client, timeout_s, say, group=number)
        say(f"Raft group {number} takes new volumes")
        if client.mirrors():
            say("the mirrors copy the group by themselves; `keelfs status` reports a problem until all have it")


def set_nodes(
    group: GroupArgument,
    server: ServerArgument = "",
    *,
    nodes: NodesOption,
    timeout: TimeoutOption = "1m",
    force: ForceOption = False,
    admin_at: AdminOption = "",
) -> None:
    """Move a Raft group to other nodes. The old nodes leave once all new nodes are voters."""
    from keelfs.admin.node import groups, objections

    timeout_s = parse_duration(timeout)
    with cluster_client(server, admin_at) as client:
        if not force:
            objections.require(client, lambda view: objections.to_placement(view, _names(nodes), group))
        client.set_group(group, nodes=_names(nodes), draining=groups.record(client, group).draining)
        groups.await_nodes(client, timeout_s, say, group=group)
        members = groups.leader_view(client.of_group(group)).members
    say(f"Raft group {group} is on {', '.join(member.name for member in members)}")


def describe(group: admin_pb2.RaftGroup, client: AdminClient) -> dict[str, Any]:
    """Return a Raft group as JSON (schema in docs/reference/json.md)."""
    from keelfs.admin.node import groups

    try:
        reply, error_text = groups.leader_view(client), ""
    except ClientError as error:
        reply, error_text = admin_pb2.MembersReply(), str(error)
    return {
        "number": group.number,
        "nodes": list(group.nodes),
        "members": [{"name": member.name, "voter": member.voter, "reachable": member.reachable} for member in reply.members],
        "leader": reply.leader,
        "volumes": group.volumes,
        "cpu": group.load.cpu if group.answers else None,
        "inodes": group.load.inodes if group.answers else None,
        "draining": group.draining,
        "trouble": error_text,
    }


def list_groups(server: ServerArgument = "", admin_at: AdminOption = "", as_json: JsonOption = False) -> None:
    """List the Raft groups with their nodes, leaders, volumes and loads."""
    with cluster_client(server, admin_at) as client:
        try:
            records = client.groups(at_leader=True)
        except ClientError:
            records = client.groups()  # without loads
        records = records or [admin_pb2.RaftGroup(number=1, volumes=len(client.volumes()))]
        clients = client.each_group()
        with ThreadPoolExecutor(len(records), "groups") as pool:
            descriptions = list(pool.map(describe, records, clients.values()))
    if as_json:
        emit_json(descriptions)
    else:
        emit_table("", ("group", "nodes", "leader", "volumes", "inodes", "CPU", ""), map(_row, descriptions))


def _row(group: dict[str, Any]) -> tuple[object, ...]:
    nodes = [
        member["name"] + ("" if member["voter"] else " (learner)") + ("" if member["reachable"] else " (unreachable)")
        for member in group["members"]
    ]
    load = ("?", "?") if group["cpu"] is None else (group["inodes"], f"{group['cpu']:.0%}")
    state = group["trouble"]
    if not state and group["draining"]:
        state = "draining" if group["volumes"] else "drained"
    return group["number"], ", ".join(nodes or group["nodes"]), group["leader"], group["volumes"], *load, state


def drain(group: GroupArgument, server: ServerArgument = "", force: ForceOption = False, admin_at: AdminOption = "") -> None:
    """Move all volumes of a Raft group to other groups, and place no new volumes in it (experimental). Safe to repeat."""
    from keelfs.admin.node import groups

    with cluster_client(server, admin_at) as client:
        groups.drain(client, group, say, force=force)
    say(f"Raft group {group} is drained; `keelfs cluster group add` uses it again")
