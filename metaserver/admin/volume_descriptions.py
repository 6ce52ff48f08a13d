"""Describes volumes for the admin port. A list may have ten thousand, so what they share is read and encoded only once."""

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
    """For one call. `pending_deletions`: their number by volume."""

    def __init__(self, resources: ServerResources, pending_deletions: Mapping[int, int]) -> None:
        self._txn = txn = resources.store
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

    def describe(self, volume: Volume, told: admin_pb2.Volume) -> admin_pb2.Volume:
        """Fill in `told`. Damaged records leave their fields empty, because fsck lists the volumes before it repairs them."""
        txn = self._txn
        told.CopyFrom(self._shared)
        told.name, told.id, told.root, told.created_ns = volume.name, volume.id, volume.root, volume.created_ns
        told.settings_json = volume.settings_json
        if not volume.is_live:
            told.destroyed, told.loading = volume.destroyed, volume.loading
        if (usage := usage_of(txn, volume)) is not None:
            (told.bytes_used, told.inodes_used), (told.trash_bytes, told.trash_inodes) = usage
        if volume.id in self._pending_deletions:
            told.slices_pending_deletion = self._pending_deletions[volume.id]
        if (held := self._quarantines.get(volume.id)) is not None:
            told.quarantine.CopyFrom(status.told_quarantine(volume.name, held))
        if (move := self._move(volume)).was_attempted:
            told.moves, told.owner = move.moves, move.owner_id(self._cluster)
        if self._group:
            told.outdated = catalog.is_listed_elsewhere(txn, volume.name, self._group)
        return told

    def _move(self, volume: Volume) -> moves.Move:
        try:
            return moves.find(self._txn, volume.id)
        except CorruptState:
            return moves.NEVER_MOVED
