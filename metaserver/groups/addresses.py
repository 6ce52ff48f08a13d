"""Where the Raft groups listen. Each group's ports are PORTS above those of the group before it, on every node."""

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
    """The address of another group on the same node. An empty one stays empty."""
    host, _, port = address.rpartition(":")
    return address and f"{host}:{int(port) + PORTS * (to_group - from_group)}"


def of_group(resources: ServerResources, number: int) -> GroupAddresses:
    """The addresses of a group on the nodes that it shares with this one. If there are none, a further group returns the first
    group's addresses, so check `group` in the result."""
    own, members = resources.config.group, resources.members()
    record = catalog.group(resources.store, number)
    shared = [one for one in members if number == FIRST or record is None or not record.nodes or one.name in record.nodes]
    if not shared and FIRST not in (own, number):
        return of_group(resources, FIRST)
    shared = shared or list(members)  # a mirror's catalog has the names of its source's nodes
    return GroupAddresses(
        number,
        tuple([shifted(one.client, own, number) for one in shared]),
        tuple([shifted(one.admin, own, number) for one in shared]),
    )
