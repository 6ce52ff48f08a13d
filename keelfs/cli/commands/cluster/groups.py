"""`keelfs cluster group add|list|set|drain`: the Raft groups of a cluster."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from keelfs.admin_client import asked
from keelfs.base.console import emit_json, emit_table, say
from keelfs.base.errors import ClientError
from keelfs.base.quantity import parse_duration
from keelfs.cli.commands.shared_options import AdminOption, JsonOption, ServerArgument
from keelfs.protos import admin_pb2

if TYPE_CHECKING:
    from keelfs.admin_client import AdminClient

_ALL: Final = "all"

GroupArgument = Annotated[int, typer.Argument(metavar="GROUP", min=1, help="Number of the Raft group.")]
NodesOption = Annotated[
    str, typer.Option(metavar="NAMES", help="Its voters, separated by commas; all = the cluster's nodes, with their roles.")
]
TimeoutOption = Annotated[str, typer.Option(help="How long to wait while the nodes make no progress.")]


def _names(nodes: str) -> list[str]:
    return [] if nodes == _ALL else [name.strip() for name in nodes.split(",")]


def add(
    server: ServerArgument = "", nodes: NodesOption = _ALL, timeout: TimeoutOption = "1m", admin_at: AdminOption = ""
) -> None:
    """Add a Raft group, or use a drained one again. Each group needs the next three ports on its nodes."""
    from keelfs.admin.node import groups

    timeout_s = parse_duration(timeout)
    with asked(server, admin_at) as client:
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
    admin_at: AdminOption = "",
) -> None:
    """Move a Raft group to other nodes. The old ones leave when all new ones vote."""
    from keelfs.admin.node import groups

    timeout_s = parse_duration(timeout)
    with asked(server, admin_at) as client:
        client.set_group(group, nodes=_names(nodes), draining=groups.record(client, group).draining)
        groups.await_nodes(client, timeout_s, say, group=group)
        members = groups.led(client.of_group(group)).members
    say(f"Raft group {group} is on {', '.join(one.name for one in members)}")


def describe(one: admin_pb2.RaftGroup, client: AdminClient) -> dict[str, Any]:
    """A group as JSON (schema in docs/reference/json.md)."""
    from keelfs.admin.node import groups

    try:
        reply, trouble = groups.led(client), ""
    except ClientError as error:
        reply, trouble = admin_pb2.MembersReply(), str(error)
    return {
        "number": one.number,
        "nodes": list(one.nodes),
        "members": [{"name": member.name, "voter": member.voter, "reachable": member.reachable} for member in reply.members],
        "leader": reply.leader,
        "volumes": one.volumes,
        "cpu": one.load.cpu if one.answers else None,
        "inodes": one.load.inodes if one.answers else None,
        "draining": one.draining,
        "trouble": trouble,
    }


def list_groups(server: ServerArgument = "", admin_at: AdminOption = "", as_json: JsonOption = False) -> None:
    """List the Raft groups with their nodes, leaders, volumes and loads."""
    with asked(server, admin_at) as client:
        try:
            records = client.groups(at_leader=True)
        except ClientError:
            records = client.groups()  # without loads
        records = records or [admin_pb2.RaftGroup(number=1, volumes=len(client.volumes()))]
        clients = client.each_group()
        with ThreadPoolExecutor(len(records), "groups") as pool:
            found = list(pool.map(describe, records, clients.values()))
    if as_json:
        emit_json(found)
    else:
        emit_table("", ("group", "nodes", "leader", "volumes", "inodes", "CPU", ""), map(_row, found))


def _row(one: dict[str, Any]) -> tuple[object, ...]:
    nodes = [
        member["name"] + ("" if member["voter"] else " (learner)") + ("" if member["reachable"] else " (unreachable)")
        for member in one["members"]
    ]
    load = ("?", "?") if one["cpu"] is None else (one["inodes"], f"{one['cpu']:.0%}")
    state = one["trouble"] or ("" if not one["draining"] else "draining" if one["volumes"] else "drained")
    return one["number"], ", ".join(nodes or one["nodes"]), one["leader"], one["volumes"], *load, state


def drain(group: GroupArgument, server: ServerArgument = "", admin_at: AdminOption = "") -> None:
    """Move all volumes of a Raft group to the others, and give it no new ones (experimental). May be repeated."""
    from keelfs.admin.node import groups

    with asked(server, admin_at) as client:
        groups.drain(client, group, say)
    say(f"Raft group {group} is drained; `keelfs cluster group add` uses it again")
