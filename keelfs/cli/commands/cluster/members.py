"""`keelfs cluster promote|remove|transfer|finalize`: changes of a running cluster."""

from __future__ import annotations

import time
from typing import Annotated, Final

import typer

from keelfs.admin_client import asked
from keelfs.base.console import say
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.quantity import parse_duration
from keelfs.cli.commands.shared_options import AdminOption, ServerArgument

_TOLD_S: Final = 5.0
_POLL_S: Final = 0.05

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="Name of the node.")]


def promote(
    name: NameArgument,
    server: ServerArgument = "",
    timeout: Annotated[str, typer.Option(help="How long to wait while the node makes no progress.")] = "1m",
    admin_at: AdminOption = "",
) -> None:
    """Make a learner a voter when it has caught up."""
    from keelfs.admin.node import joining

    with asked(server, admin_at) as client:
        joining.promote(client, name, parse_duration(timeout), say)
    say(f"node {name} is a voter")


def remove(
    name: NameArgument,
    server: ServerArgument = "",
    force: Annotated[bool, typer.Option("--force", help="Even if the other nodes have no reachable majority.")] = False,
    admin_at: AdminOption = "",
) -> None:
    """Remove a node from the cluster."""
    with asked(server, admin_at) as client:
        before = client.members()
        if name not in {member.name for member in before.members}:
            raise ClientError(
                f"there is no node {name!r} in the cluster; its nodes are {', '.join(m.name for m in before.members)}",
                exit_code=ExitCode.USAGE,
            )
        client.remove_member(name, force=force)
    say(f"node {name} is removed from the cluster; stop its server, and empty its directory before you add it again")


def transfer(
    server: ServerArgument = "",
    to: Annotated[str, typer.Option(help="The new leader. Default: the most up-to-date voter.")] = "",
    admin_at: AdminOption = "",
) -> None:
    """Transfer leadership to another node."""
    with asked(server, admin_at) as client:
        reply = client.transfer(to)
        until = time.monotonic() + _TOLD_S
        while not reply.leader and time.monotonic() < until:  # the former leader does not know the new one yet
            time.sleep(_POLL_S)
            reply = client.members()
    say(f"node {reply.leader} leads" if reply.leader else "leadership was transferred")


def finalize(server: ServerArgument = "", admin_at: AdminOption = "") -> None:
    """End an upgrade: turn on the new release's format. Afterwards no node can go back."""
    with asked(server, admin_at) as client:
        reply = client.finalize()
    if reply.format == reply.format_before:
        say(f"the state already has the newest format, {reply.format}")
    else:
        say(f"the state now has format {reply.format}, and had {reply.format_before}")
