"""Detects whether a task that visits the Raft groups one by one has missed a volume.

A volume that moves during the task can be missed. Also, the groups of a mirror follow their source at different speeds, so a
moving volume may be in none of them for a long time. The caller takes a census before and after the task, and compares them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

    from keelfs.protos import admin_pb2
    from keelfs.rpc.admin_client import AdminClient


class Census(NamedTuple):
    """The volumes of all groups. `misplaced` names the volumes that are not in exactly one group."""

    volumes: list[admin_pb2.Volume]
    misplaced: set[str]


def take(clients: Mapping[int, AdminClient]) -> Census:
    """List the volumes of all groups. `clients` has a client per group, starting with the first. Raises ClientError."""
    lists = [client.own_list() for client in clients.values()]
    by_name: dict[str, admin_pb2.Volume] = {}
    misplaced = {name for listing in lists for name in listing.unlisted}
    for volume in [volume for listing in lists for volume in listing.volumes if not volume.outdated]:
        if by_name.setdefault(volume.name, volume) is not volume:
            misplaced.add(volume.name)
    return Census(list(by_name.values()), misplaced | ({name for listing in lists for name in listing.placed} - by_name.keys()))


def why_incomplete(before: Census, after: Census) -> str:
    """Return why a task that ran between the two censuses may have missed a volume, or "" if it cannot have."""
    locations = {volume.id: (volume.group, volume.moves) for volume in before.volumes}
    moved = {volume.name for volume in after.volumes if locations.get(volume.id) not in (None, (volume.group, volume.moves))}
    names = before.misplaced | after.misplaced | moved
    return f"volume {min(names)} was not at rest in one Raft group" if names else ""
