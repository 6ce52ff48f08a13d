"""Describes volumes for the admin port. A list may have 10,000 volumes, so their common fields are read and encoded once."""

from __future__ import annotations

from collections.abc import Mapping

from keelfs.core import quarantine
from keelfs.core.cluster import backups, catalog, mirror, moves
from keelfs.core.errors import CorruptState
from keelfs.core.model import Volume
from keelfs.metaserver.activity.usage import usage_of
from keelfs.metaserver.admin import status
from keelfs.metaserver.groups import referrals
from keelfs.metaserver.resources import ServerResources
from keelfs.protos import admin_pb2


class VolumeDescriber:
    """Describes the volumes of one call. `pending_deletions` has the number of slices in the delete queue, by volume."""

    def __init__(self, resources: ServerResources, pending_deletions: Mapping[int, int]) -> None:
        self._txn = txn = resources.store
        self._resources = resources
        self._pending_deletions = pending_deletions
        self._group = resources.config.group if referrals.has_groups(resources) else 0
        self._quarantines = dict(quarantine.all_quarantines(txn))
        self._cluster = mirror.owning_cluster(txn, resources.cluster_id())
        self._shared = admin_pb2.Volume(
            next_slice=status.next_slice(txn),
            archive=backups.archive_id(txn),
            group=self._group,
            owner=self._cluster,
        )

    def describe(self, volume: Volume, message: admin_pb2.Volume) -> admin_pb2.Volume:
        """Fill in and return `message`.

        A damaged record only leaves its fields empty, because fsck must list the volumes before it can repair them.
        """
        txn = self._txn
        message.CopyFrom(self._shared)
        message.name, message.id, message.root, message.created_ns = volume.name, volume.id, volume.root, volume.created_ns
        message.settings_json = volume.settings_json
        if not volume.is_live:
            message.destroyed, message.loading = volume.destroyed, volume.loading
        elif self._resources.starts.is_unclaimed(volume.id):
            message.hold.unclaimed = True
        elif (hold := self._resources.hold(volume.id)).starts:
            message.hold.young_s = hold.keep_ns // 10**9 if hold.left_ns else 0
        if (usage := usage_of(txn, volume)) is not None:
            (message.bytes_used, message.inodes_used), (message.trash_bytes, message.trash_inodes) = usage
        if volume.id in self._pending_deletions:
            message.slices_pending_deletion = self._pending_deletions[volume.id]
        if (record := self._quarantines.get(volume.id)) is not None:
            message.quarantine.CopyFrom(status.describe_quarantine(volume.name, record))
        if (move := self._move(volume)).was_attempted:
            message.moves, message.owner = move.moves, move.owner_id(self._cluster)
        if self._group:
            message.outdated = catalog.is_listed_elsewhere(txn, volume.name, self._group)
        return message

    def _move(self, volume: Volume) -> moves.Move:
        try:
            return moves.find(self._txn, volume.id)
        except CorruptState:
            return moves.NEVER_MOVED
