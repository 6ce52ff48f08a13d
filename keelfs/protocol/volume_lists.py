"""Joins the lists of volumes that the Raft groups give, each at its own time."""

from __future__ import annotations

import errno
from collections.abc import Callable, Collection, Iterable

from keelfs.base.errors import ClientError
from keelfs.protos.admin_pb2 import ListVolumesReply, Volume


def joined_volumes(lists: Iterable[Iterable[Volume]]) -> list[Volume]:
    """Join lists, by name. A volume that moves meanwhile may be in two of them, or in none."""
    found = {(one.name, one.id): one for listed in lists for one in listed if not one.outdated}  # a restore can repeat a number
    return [found[key] for key in sorted(found)]


def all_volumes(lists: Collection[ListVolumesReply], by_name: Callable[[str], Volume]) -> list[Volume]:
    """Join the lists of all groups, and ask by name for the volumes that are in none. Raises ClientError."""
    found = joined_volumes(one.volumes for one in lists)
    for name in {name for one in lists for name in (*one.unlisted, *one.placed)} - {one.name for one in found}:
        try:
            found.append(by_name(name))
        except ClientError as error:
            if error.errno not in (errno.ENOENT, errno.EBADMSG):  # only reserved; or damaged, and fsck needs the list
                raise
    return joined_volumes([found])
