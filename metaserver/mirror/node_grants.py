"""The grants that clusters need at each other.

A mirror has the grants of its source, and does not know the source's nodes. They must be able to follow it after a promotion,
or to take the data back. So a source with mirrors gives its own nodes the role mirror.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from keelfs.core import entry as ops
from keelfs.core.access import grant as grants
from keelfs.core.access import grant_table
from keelfs.core.access.grant import NODE, Grant, Mode, Role
from keelfs.core.cluster import positions, succession
from keelfs.core.cluster.positions import MirrorPosition
from keelfs.metaserver.access.policy import Denied, Policy
from keelfs.metaserver.replica.writes import Writes
from keelfs.metaserver.resources import ServerResources


async def add_own(resources: ServerResources, writes: Writes) -> None:
    """Give the role to each node that has no grant. Raises ReplicationError."""
    if resources.config.tls is not None and succession.fence(resources.store) is None:
        for name in resources.policy.own_nodes():
            if not grant_table.of_name(resources.store, NODE + name):
                await writes.call(ops.AddGrant(grants.encode(Grant(NODE + name, Role.MIRROR))))


def may_be_promoted(policy: Policy, position: MirrorPosition) -> bool:
    """Whether the source believes this mirror if it says that it was promoted. Without TLS, a position names no node."""
    return not position.node or _allow_writing_mirror(policy.grants_of_name(position.node))


def unable_to_follow(resources: ServerResources) -> Iterator[str]:
    """This cluster's nodes whose grants would not let them serve as a mirror of its successor."""
    for name in resources.policy.own_nodes() if resources.config.tls is not None else ():
        held = grant_table.of_name(resources.store, NODE + name)
        if not _allow_writing_mirror(grant for grant in held if not grant.has_expired(resources.policy.clock())):
            yield NODE + name


def _allow_writing_mirror(held: Iterable[Grant]) -> bool:
    return any(grant.role in (Role.ADMIN, Role.MIRROR) and grant.mode is Mode.READ_WRITE for grant in held)


def require_may_report(resources: ServerResources, cluster: str, node: str) -> None:
    """Raise Denied if a read-only mirror would replace the position of one that may be promoted."""

    def has(name: str, *roles: Role) -> bool:
        return any(one.role in roles and one.mode is Mode.READ_WRITE for one in resources.policy.grants_of_name(name))

    owners = [one.node for one in positions.all_positions(resources.store) if one.cluster == cluster]
    if owners and has(owners[0], Role.MIRROR) and not has(node, Role.MIRROR, Role.ADMIN):
        raise Denied(f"{node} needs a read-write mirror grant to report for the mirror of {owners[0]}")
