"""The addresses of the Raft groups. On every node, a group's port numbers are the previous group's plus the constant PORTS."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from keelfs.core.cluster import catalog
from keelfs.core.cluster.catalog import FIRST
from keelfs.protos.referral import PORTS

if TYPE_CHECKING:
    from keelfs.metaserver.resources import ServerResources


class GroupAddresses(NamedTuple):
    """host:port of some or all nodes of a group."""

    group: int
    client: tuple[str, ...]
    admin: tuple[str, ...]


def shifted(address: str, from_group: int, to_group: int) -> str:
    """Return the address of another Raft group on the same node. An empty address stays empty."""
    host, _, port = address.rpartition(":")
    return address and f"{host}:{int(port) + PORTS * (to_group - from_group)}"


def of_group(resources: ServerResources, number: int) -> GroupAddresses:
    """Return the addresses of group `number` on the nodes that it shares with this server's group.

    If they share no node, the result may be the first group's addresses instead, so check its `group`.
    """
    own, members = resources.config.group, resources.members()
    record = catalog.group(resources.store, number)
    shared = [node for node in members if number == FIRST or record is None or not record.nodes or node.name in record.nodes]
    if not shared and FIRST not in (own, number):
        return of_group(resources, FIRST)
    # A mirror's catalog lists the nodes of its source, so it is possible that no name matches. Use all nodes then.
    shared = shared or list(members)
    return GroupAddresses(
        number,
        tuple([shifted(node.client, own, number) for node in shared]),
        tuple([shifted(node.admin, own, number) for node in shared]),
    )
