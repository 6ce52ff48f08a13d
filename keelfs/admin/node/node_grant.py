"""Gives a node of a mirror the grant that it needs at the source."""

from __future__ import annotations

from typing import TYPE_CHECKING

from keelfs.base.console import command, say
from keelfs.base.errors import ClientError
from keelfs.core.access import grant as grants
from keelfs.core.access.grant import NODE, Grant, Role

if TYPE_CHECKING:
    from keelfs.rpc.admin_client import AdminClient


def add(source: AdminClient, node: str) -> None:
    """Add the grant, or print the command for it. An existing grant stays, because it may be narrower on purpose."""
    name = NODE + node
    try:
        if any(member.name == node for member in source.members().members):
            say(f"warning: the source also has a node {node}, so this node is an administrator there; prefer another name")
        if not any(grants.decode(encoded).role is Role.MIRROR for encoded in source.grants(name).grants_json):
            source.add_grant(grants.encode(Grant(name, Role.MIRROR)))
            say(f"{name} has the role mirror at the source now")
    except ClientError as error:
        grant_command = command("grant", "add", name, "--role", "mirror", "--admin", ",".join(source.addresses))
        say(f"warning: {name} got no grant at the source: {error}\nAn administrator must run: {grant_command}")
