"""Merges the Raft groups' volume lists, which are taken at different times."""

from __future__ import annotations

import errno
from collections.abc import Callable, Collection, Iterable

from keelfs.base.errors import ClientError
from keelfs.protos.admin_pb2 import ListVolumesReply, Volume


def joined_volumes(lists: Iterable[Iterable[Volume]]) -> list[Volume]:
    """Merge volume lists and sort by name. A volume that is being moved may be in two of the lists, or in none."""
    # The key includes the name because a restore can reuse a volume's ID.
    unique = {(volume.name, volume.id): volume for volumes in lists for volume in volumes if not volume.outdated}
    return [unique[key] for key in sorted(unique)]


def all_volumes(lists: Collection[ListVolumesReply], by_name: Callable[[str], Volume]) -> list[Volume]:
    """Merge the lists of all groups, and look up by name any volume that they missed. Raises ClientError."""
    volumes = joined_volumes(reply.volumes for reply in lists)
    expected_names = {name for reply in lists for name in (*reply.unlisted, *reply.placed)}
    for name in expected_names - {volume.name for volume in volumes}:
        try:
            volumes.append(by_name(name))
        except ClientError as error:
            # Skip a name that is only reserved (ENOENT). Also skip a damaged volume (EBADMSG), because fsck needs this list.
            if error.errno not in (errno.ENOENT, errno.EBADMSG):
                raise
    return joined_volumes([volumes])
