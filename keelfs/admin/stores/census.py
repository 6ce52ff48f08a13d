"""Finds out whether work that visits the Raft groups one after the other has met every volume.

A volume that moves meanwhile can escape it. The groups of a mirror also follow their source at different speeds, so for a long
time none of them may have a volume. So the caller takes a census before the work and after it, and compares the two.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

    from keelfs.admin_client import AdminClient
    from keelfs.protos import admin_pb2


class Census(NamedTuple):
    """The volumes of all groups. `astray`: the names of those that are not in exactly one group."""

    volumes: list[admin_pb2.Volume]
    astray: set[str]


def take(clients: Mapping[int, AdminClient]) -> Census:
    """List the volumes of all groups. `clients` has one for each group, and starts with the first. Raises ClientError."""
    lists = [client.own_list() for client in clients.values()]
    found: dict[str, admin_pb2.Volume] = {}
    astray = {name for one in lists for name in one.unlisted}
    for volume in [volume for one in lists for volume in one.volumes if not volume.outdated]:
        if found.setdefault(volume.name, volume) is not volume:
            astray.add(volume.name)
    return Census(list(found.values()), astray | ({name for one in lists for name in one.placed} - found.keys()))


def unrest(before: Census, after: Census) -> str:
    """Why the work between the two may have missed a volume; empty if it has not."""
    places = {one.id: (one.group, one.moves) for one in before.volumes}
    moved = {one.name for one in after.volumes if places.get(one.id) not in (None, (one.group, one.moves))}
    names = before.astray | after.astray | moved
    return f"volume {min(names)} was not at rest in one Raft group" if names else ""
