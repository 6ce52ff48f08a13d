"""The administrative calls about backups (metaserver/backup/)."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import secrets
from collections.abc import Sequence
from typing import Final

from keelfs.base import pods
from keelfs.base.log import get_logger
from keelfs.base.paced import paced
from keelfs.core import entry as ops
from keelfs.core.cluster import backups, formats, mirror, succession
from keelfs.core.cluster.backups import BackupSettings
from keelfs.core.data import sources
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.model import Volume
from keelfs.metaserver.admin.base_service import AdminPortService, answering
from keelfs.metaserver.admin.call import Call
from keelfs.metaserver.background import snapshot_space
from keelfs.metaserver.backup.archive import Archive
from keelfs.metaserver.backup.archiver import FAILURES, in_thread
from keelfs.metaserver.backup.volume_backups import WAIT_S, plan_of
from keelfs.metaserver.errors import AdminError, require_success
from keelfs.metaserver.leader.leader_state import LeaderState
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.settings import check_store
from keelfs.objects import ownership
from keelfs.objects.key_source import key_id
from keelfs.objects.stores import open_store
from keelfs.protos import admin_pb2

_log = get_logger(__name__)

_STORE_S: Final = 20.0


class BackupAdmin(AdminPortService):
    """The part of AdminService about backups."""

    @answering
    async def GetBackups(self, request: admin_pb2.GetBackupsRequest, context: object) -> admin_pb2.BackupSettings:
        await self._read_barrier()
        reply = _describe_settings(backups.settings(self._txn))
        reply.intended_store = mirror.intended_backup_store(self._txn)
        return reply

    @answering
    async def SetBackups(self, request: admin_pb2.SetBackupsRequest, call: Call) -> admin_pb2.SetBackupsReply:
        leader_state, catalog = self._owner_state(), self._original_catalog()
        if not leader_state.owns_data():
            raise AdminError(errno.EROFS, "mirror", "this cluster does not own its data; set up backups at the one that does")
        async with leader_state.setting_backups:
            await self._read_barrier()
            previous = backups.settings(self._txn)
            if request.unless_set and previous is not None:
                return admin_pb2.SetBackupsReply(archive=previous.archive, store=previous.store, secret=previous.secret)
            switchover = succession.switchover(self._txn) if mirror.intended_backup_store(self._txn) else None
            last_writer = self._resources.cluster_id() if switchover is None else switchover.cluster
            settings = await self._prepare(request, previous) if request.store else BackupSettings()
            require_success(await leader_state.writes.call(settings.op(), by=call.identity))
        _log.info("backups are set up" if settings.store else "backups are off", store=settings.store, archive=settings.archive)
        reply = admin_pb2.SetBackupsReply(archive=settings.archive, store=settings.store, secret=settings.secret)
        reply.groups_behind.extend(await catalog.unconfirmed())
        if previous is not None and previous.store and previous != settings:
            reason = (
                f"its backups were redirected to {settings.store}, as {settings.archive}"
                if settings.store
                else "its backups were turned off"
            )
            # Ignore errors, because a failure of the old store is a common reason to change the settings.
            with contextlib.suppress(*FAILURES):
                async with asyncio.timeout(WAIT_S / 2):
                    reply.former_archive_ended = await in_thread(_end_archive, previous, settings, last_writer, reason)
        # If the first upload fails or is slow, the call still succeeds, and the backup status shows the problem.
        with contextlib.suppress(FsError):
            await leader_state.archiver.flush(WAIT_S)
        return reply

    async def _prepare(self, request: admin_pb2.SetBackupsRequest, previous: BackupSettings | None) -> BackupSettings:
        """Test the requested store with this node's credentials, and return the new backup settings.

        A new archive is created unless that store already contains the current archive.
        """
        if self._resources.changelog is None:
            raise AdminError(
                errno.EOPNOTSUPP, "no-changelog", "backups need the changelog, and this node has --changelog-size 0"
            )
        if len(request.secret) != backups.KEY_BYTES:
            raise AdminError(errno.EINVAL, "invalid", f"a recovery key has {backups.KEY_BYTES} bytes")
        now_s = self._resources.time.clock_ns() // 10**9
        new = BackupSettings(secrets.token_hex(8), check_store(request.store), request.secret, now_s)
        try:
            async with asyncio.timeout(_STORE_S):
                return await in_thread(_reuse_or_create_archive, previous, new)
        except FAILURES as error:
            raise AdminError(
                errno.EIO,
                "store-failed",
                f"the leader cannot write backups to {new.store}: {str(error) or 'it does not answer'}. Every server needs the "
                f"store and its credentials ({pods.store_keys()})",
            ) from error

    @answering
    async def FlushBackups(self, request: admin_pb2.FlushBackupsRequest, context: object) -> admin_pb2.FlushBackupsReply:
        leader_state = self._owner_state()
        await self._collect_journals()
        if request.whole_log:
            leader_state.archiver.want_all()
        await leader_state.archiver.flush()
        return admin_pb2.FlushBackupsReply()

    @answering
    async def RunBackup(self, request: admin_pb2.RunBackupRequest, context: object) -> admin_pb2.Backup:
        leader_state = self._owner_state()
        await self._collect_journals(request.volume)
        if not (volume := self._find(request.volume)).is_live:
            raise AdminError(errno.EBUSY, "in-use", f"volume {volume.name!r} is being loaded or destroyed")
        return await leader_state.volume_backups.back_up(volume)

    @answering
    async def DeleteBackup(self, request: admin_pb2.DeleteBackupRequest, context: object) -> admin_pb2.DeleteBackupReply:
        if not (request.uuid.isascii() and request.uuid.isalnum()):
            raise AdminError(errno.EINVAL, "invalid", "the call must name a volume by its uuid")
        if request.volume:
            self._find(request.volume)  # raises a referral if the volume and its snapshot are in another Raft group
        had_snapshot = await self._owner_state().volume_backups.delete(request.uuid[:64], request.name)
        return admin_pb2.DeleteBackupReply(had_snapshot=had_snapshot)

    @answering
    async def KeptForBackups(self, request: admin_pb2.KeptForBackupsRequest, context: object) -> admin_pb2.KeptForBackupsReply:
        leader_state = self._leader_state()
        await self._read_barrier()
        volume = self._find(request.volume)
        below = await leader_state.volume_backups.current_kept_below(volume) if isinstance(leader_state, LeaderState) else 0
        return admin_pb2.KeptForBackupsReply(slices_below=below)

    @answering
    async def KeptData(self, request: admin_pb2.KeptDataRequest, context: object) -> admin_pb2.KeptDataReply:
        leader_state = self._owner_state()
        await self._read_barrier()
        volume = self._find(request.volume)
        held_deletions = await leader_state.held_deletions.of_volume(volume.id)
        snapshot_usage = await snapshot_space.retained_usage(self._txn, volume.id)
        return admin_pb2.KeptDataReply(held=held_deletions, snapshot_bytes=snapshot_usage.bytes)

    @answering
    async def ReleaseDeletions(self, request: admin_pb2.ReleaseDeletionsRequest, call: Call) -> admin_pb2.ReleaseDeletionsReply:
        leader_state = self._owner_state()
        await self._collect_journals(request.volume)
        released = await leader_state.volume_backups.release_deletions(self._find(request.volume), call.identity)
        return admin_pb2.ReleaseDeletionsReply(released=released)

    @answering
    async def NoteRehearsal(self, request: admin_pb2.NoteRehearsalRequest, call: Call) -> admin_pb2.NoteRehearsalReply:
        archive, error, warning = (text[: backups.TEXT_MAX] for text in (request.archive, request.error, request.warning))
        leader_state = self._owner_state()
        newest_ns = request.newest_volume_ns if formats.has_0_6(self._txn) else 0
        op = ops.NoteRehearsal(archive, error, warning, request.unchecked_backups, newest_ns)
        require_success(await leader_state.writes.call(op, by=call.identity))
        if request.needs_base:
            leader_state.archiver.want_base()
        return admin_pb2.NoteRehearsalReply()


def _describe_settings(settings: BackupSettings | None) -> admin_pb2.BackupSettings:
    if settings is None:
        return admin_pb2.BackupSettings()
    return admin_pb2.BackupSettings(is_set=True, archive=settings.archive, store=settings.store, secret=settings.secret)


def _reuse_or_create_archive(previous: BackupSettings | None, new: BackupSettings) -> BackupSettings:
    """Return the settings to use: the current archive if the new store URL also reaches it, or else a new archive."""
    with contextlib.closing(open_store(new.store, create=False)) as store:
        store.probe()
        if (
            previous is not None
            and previous.secret == new.secret
            and Archive(store, previous.archive, previous.secret).exists()
        ):
            return BackupSettings(previous.archive, new.store, previous.secret, previous.since_s)
        Archive(store, new.archive, new.secret).create()
        return new


def _end_archive(previous: BackupSettings, current: BackupSettings, cluster_id: str, reason: str) -> bool:
    """Mark the previous archive as ended, unless it is the current archive under another URL. Return whether it was marked."""
    with contextlib.closing(open_store(previous.store, create=False)) as store:
        if current.archive == previous.archive:
            with contextlib.closing(open_store(current.store, create=False)) as current_store:
                if ownership.same_place(store, current_store):
                    return False
        return Archive(store, previous.archive, previous.secret).end(cluster_id, reason)


def status_of(resources: ServerResources, leader_state: LeaderState) -> admin_pb2.BackupStatus:
    """Return the backup status of the leader's Raft group, without the details of each volume."""
    archiver, status = leader_state.archiver, admin_pb2.BackupStatus()
    try:
        settings, rehearsal = backups.settings(resources.store) or BackupSettings(), backups.rehearsal(resources.store)
    except CorruptState as damage:
        return admin_pb2.BackupStatus(error=f"{damage}; run `keelfs fsck --repair`")
    if settings.store:
        status.archive, status.store, status.key_id = settings.archive, settings.store, key_id(settings.secret)
        status.since_s, status.lag_ms = settings.since_s, archiver.lag_ms
        status.error, status.is_full = archiver.error or leader_state.audits.error, archiver.stalled is not None
        status.has_state = leader_state.audits.has_state or archiver.had_state
        status.intended_store = mirror.intended_backup_store(resources.store)
        status.rehearsed_s, status.rehearsal_error = rehearsal.at_s, rehearsal.error
        status.rehearsal_warning = leader_state.rehearsals.trouble or rehearsal.warning
        status.unchecked_backups = rehearsal.unchecked_backups
    return status


def of_volume(leader_state: LeaderState, volume: Volume) -> admin_pb2.VolumeBackup:
    """Return the status of a volume's earlier backups."""
    status = admin_pb2.VolumeBackup(volume=volume.name, error=leader_state.volume_backups.errors.get(volume.id, ""))
    status.lacks_data = leader_state.volume_backups.is_ahead_of_archive(volume.id)
    status.has_sources = sources.has_any(volume.settings_json)
    with contextlib.suppress(CorruptState):
        status.interval_s = plan_of(volume).interval_s
        if (last := leader_state.volume_backups.newest(volume)) is not None:
            status.last_s = last.created_ns // 10**9
    return status


async def add_status(
    reply: admin_pb2.StatusReply, resources: ServerResources, leader_state: LeaderState, volumes: Sequence[Volume]
) -> None:
    """Add the backup status to a leader's status reply. Nothing is added if a promoted mirror has replaced this cluster."""
    if leader_state.owns_data():
        reply.deletions_held.extend(leader_state.held_deletions.of_all_volumes())
        reply.backup.CopyFrom(status_of(resources, leader_state))
        rehearsal = backups.rehearsal(resources.store) if reply.backup.rehearsed_s else None
        async for volume in paced([volume for volume in volumes if volume.is_live]):
            status = of_volume(leader_state, volume)
            status.is_unrehearsed = rehearsal is not None and not rehearsal.covers(volume.created_ns)
            reply.backups.append(status)
