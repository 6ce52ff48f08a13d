"""The Admin service: volumes, status, inode details. Its calls are for people and tools; none is performance-critical.

Changes are made by the leader. Every node of a cluster answers reads, from a state that includes everything acknowledged before
the call. Calls about the cluster itself are in cluster_admin.py. Refusals are raised as exceptions and converted to a gRPC
status in one place (refusals.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
import time
import uuid
from typing import TYPE_CHECKING, Final

import structlog

from metaserver import wire
from metaserver.admin import quota_admin, status, trash_admin
from metaserver.admin.cluster_admin import ClusterAdmin
from metaserver.admin.dumps import Dumps
from metaserver.admin.grant_admin import GrantAdmin
from metaserver.admin.refusals import answering, streaming
from metaserver.core import entry as ops
from metaserver.core import quarantine, reads
from metaserver.core.cluster import mirror, succession
from metaserver.core.errors import CorruptState
from metaserver.core.model import CHUNK_BYTES, ORIGIN_SHIFT
from metaserver.core.ops.repair import require_sane
from metaserver.core.tree import trash
from metaserver.errors import AdminError
from metaserver.replica import log_format, slices_in_use
from metaserver.settings import block_bytes, check_stores, check_volume_name, fill
from protos import admin_pb2, admin_pb2_grpc, raft_pb2

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from metaserver.admin.cluster_admin import Local
    from metaserver.core.model import Extent, Inode, Volume
    from metaserver.leader.leader_state import LeaderState, ServerResources
    from metaserver.leader.leadership import Leadership

_log = structlog.get_logger(__name__)

DESTROY_STEP: Final = 1000
RENEW_S: Final = 0.1  # a large repair has many steps; clients reconnect once, after the last one
CHUNKS_SHOWN_MAX: Final = 4096
EXTENTS_SHOWN_MAX: Final = 20_000
MOUNTS_SHOWN_MAX: Final = 10
PATHS_SHOWN_MAX: Final = 16
VIEW_LIFE_S: Final = 900.0


def _require(result: ops.Result, name: str) -> ops.Result:
    if result.errno:
        raise AdminError(result.errno, "refused", f"volume {name!r}: {result.detail or 'errno ' + str(result.errno)}")
    return result


async def _destroy_step(leader_state: LeaderState, volume: Volume) -> int:
    return _require(await leader_state.writes.call(ops.DestroyVolume(volume.id, DESTROY_STEP)), volume.name).count


class AdminService(ClusterAdmin, GrantAdmin, admin_pb2_grpc.AdminServicer):
    """Implements protos/admin.proto."""

    def __init__(self, resources: ServerResources, leadership: Leadership, local: Local) -> None:
        super().__init__(resources, leadership, local)
        self._dumps = Dumps(resources)
        self._viewing = asyncio.Lock()
        self._renewal: asyncio.TimerHandle | None = None

    # --- volumes ---

    @answering
    async def CreateVolume(self, request: admin_pb2.CreateVolumeRequest, context: object) -> admin_pb2.Volume:
        leader_state = self._reign()
        name = check_volume_name(request.name)
        # Made here, because the state machine must be deterministic.
        settings = fill(request.settings_json, uuid.uuid4().hex)
        made = ops.CreateVolume(name, settings, request.uid, request.gid, request.mode or 0o755)
        _require(await leader_state.writes.call(made), name)
        _log.info("volume created", volume=name)
        return self._volume(self._find(name))

    @answering
    async def ListVolumes(self, request: admin_pb2.ListVolumesRequest, context: object) -> admin_pb2.ListVolumesReply:
        await self._current()
        return admin_pb2.ListVolumesReply(volumes=[self._volume(volume) for volume in list(reads.volumes(self._txn))])

    @answering
    async def GetVolume(self, request: admin_pb2.GetVolumeRequest, context: object) -> admin_pb2.Volume:
        await self._current()
        return self._volume(self._find(request.name))

    @answering
    async def DestroyVolume(self, request: admin_pb2.DestroyVolumeRequest, context: object) -> admin_pb2.DestroyVolumeReply:
        leader_state = self._reign()
        await self._current()
        volume = self._find(request.name)
        attached = [session for session in leader_state.sessions if session.volume == volume.id]
        if not request.force and not volume.destroyed:
            self._require_unused(volume, len(attached))
        if request.check_only:
            return admin_pb2.DestroyVolumeReply()
        inodes = await _destroy_step(leader_state, volume)  # marks the volume, so that no client can attach any more
        removed = inodes
        for session in attached:
            await leader_state.sessions.close(session, expired=True)
        while inodes:
            inodes = await _destroy_step(leader_state, volume)
            removed += inodes
        slices = await self._forget_slices(leader_state, volume)
        _log.info("volume destroyed", volume=volume.name, inodes=removed, slices=slices)
        return admin_pb2.DestroyVolumeReply(inodes=removed, slices=slices)

    @answering
    async def SetVolume(self, request: admin_pb2.SetVolumeRequest, context: object) -> admin_pb2.Volume:
        leader_state = self._reign()
        await self._current()
        volume = self._find(request.name)
        check_stores(request.settings_json)
        keeps_leases = _concerns_only_backups(request.settings_json)
        async with contextlib.nullcontext() if keeps_leases else leader_state.without_leases(volume.id):
            _require(await leader_state.writes.call(ops.SetVolume(volume.id, request.settings_json)), volume.name)
        _log.info("volume settings changed", volume=volume.name, changes=request.settings_json)
        return self._volume(self._find(request.name))

    # --- the trash ---

    @answering
    async def RemoveTree(self, request: admin_pb2.RemoveTreeRequest, context: object) -> admin_pb2.RemoveTreeReply:
        leader_state = self._reign()
        await self._current()
        volume = self._find(request.volume)
        async with leader_state.without_leases(volume.id):
            return await trash_admin.remove_tree(self._txn, leader_state.writes, volume, request)

    @streaming
    async def ListTrash(
        self, request: admin_pb2.ListTrashRequest, context: object
    ) -> AsyncGenerator[admin_pb2.TrashPage, None]:
        await self._current()
        async for page in trash_admin.pages(self._txn, self._find(request.volume)):
            yield page

    @answering
    async def Restore(self, request: admin_pb2.RestoreRequest, context: object) -> admin_pb2.RestoreReply:
        leader_state = self._reign()
        await self._current()
        volume = self._find(request.volume)
        async with leader_state.without_leases(volume.id):
            return await trash_admin.restore(self._txn, leader_state.writes, volume, request)

    async def _forget_slices(self, leader_state: LeaderState, volume: Volume) -> int:
        """Remove a destroyed volume's slices from the delete queue, because no session can attach to it to delete them. All
        their objects are below `<volume>/` in its store, and the command that destroys the volume removes them."""
        gone = [slice_.slice for slice_ in reads.doomed(self._txn) if slice_.volume == volume.id]
        for start in range(0, len(gone), wire.FINISHED_MAX):
            part = tuple(gone[start : start + wire.FINISHED_MAX])
            _require(await leader_state.writes.call(ops.FinishDeletes(part)), volume.name)
        return len(gone)

    def _require_unused(self, volume: Volume, attached: int) -> None:
        if attached:
            sessions = "1 session" if attached == 1 else f"{attached} sessions"
            raise AdminError(
                errno.EBUSY, "in-use", f"volume {volume.name!r} is in use by {sessions}; unmount it, or use --force"
            )
        has_trash = trash.of_volume(self._txn, volume.id) is not None
        inodes = reads.statfs(self._txn, volume.id).usage.inodes - 1 - has_trash  # the root itself, and .trash
        if inodes > 0:
            where = ", counting its trash" if has_trash else ""
            message = f"volume {volume.name!r} is not empty ({inodes} inodes{where}); empty it, or use --force"
            raise AdminError(errno.ENOTEMPTY, "not-empty", message)

    def _volume(self, volume: Volume) -> admin_pb2.Volume:
        usage, held = status.usage_of(self._txn, volume), quarantine.find(self._txn, volume.id)
        return admin_pb2.Volume(
            name=volume.name,
            id=volume.id,
            root=volume.root,
            settings_json=volume.settings_json,
            bytes_used=usage.bytes if usage else 0,
            inodes_used=usage.inodes if usage else 0,
            created_ns=volume.created_ns,
            slices_doomed=status.doomed_count(self._txn, volume.id),
            destroyed=volume.destroyed,
            loading=volume.loading,
            quarantine=None if held is None else status.told_quarantine(volume.name, held),
        )

    # --- dumps ---

    @streaming
    async def Dump(self, request: admin_pb2.DumpRequest, context: object) -> AsyncGenerator[admin_pb2.DumpPiece, None]:
        await self._current()
        async with contextlib.aclosing(self._dumps.dump(request)) as pieces:  # ends the process as soon as the caller leaves
            async for piece in pieces:
                yield piece

    @answering
    async def BeginLoad(self, request: admin_pb2.BeginLoadRequest, context: object) -> admin_pb2.LoadProgress:
        return await self._dumps.begin(self._reign(), request)

    @answering
    async def LoadNodes(self, request: admin_pb2.LoadNodesRequest, context: object) -> admin_pb2.LoadProgress:
        return await self._dumps.load(self._reign(), request)

    @answering
    async def FinishLoad(self, request: admin_pb2.FinishLoadRequest, context: object) -> admin_pb2.Volume:
        return self._volume(self._find(await self._dumps.finish(self._reign(), request)))

    # --- quotas ---

    @answering
    async def SetQuota(self, request: admin_pb2.SetQuotaRequest, context: object) -> admin_pb2.Quota:
        leader_state = self._reign()
        await self._current()
        async with leader_state.without_leases(self._find(request.whose.volume).id):
            volume, found = self._account(request.whose)
            limits = quota_admin.changed_limits(found.held, request)
            _require(await leader_state.writes.call(ops.SetQuota(volume.id, found.kind, found.number, limits)), volume.name)
        _log.info("quota changed", volume=volume.name, kind=found.kind, number=found.number, limits=limits)
        now = quota_admin.account(self._txn, volume, found.kind, found.number)
        return (await quota_admin.with_paths(self._txn, volume, [now], leader_state.writes.now_ns))[0]

    @answering
    async def GetQuota(self, request: admin_pb2.QuotaRequest, context: object) -> admin_pb2.Quota:
        await self._current()
        volume, found = self._account(request)
        return (await quota_admin.with_paths(self._txn, volume, [found], time.time_ns()))[0]

    @streaming
    async def ListQuotas(
        self, request: admin_pb2.ListQuotasRequest, context: object
    ) -> AsyncGenerator[admin_pb2.QuotaPage, None]:
        await self._current()
        volume = self._find(request.volume)
        async for page in quota_admin.limited(self._txn, volume, everybody=request.all):
            yield admin_pb2.QuotaPage(quotas=await quota_admin.with_paths(self._txn, volume, page, time.time_ns()))

    @answering
    async def Summary(self, request: admin_pb2.SummaryRequest, context: object) -> admin_pb2.SummaryReply:
        await self._current()
        inode = self._inode(request)
        return await quota_admin.summary(self._txn, inode.ino, request.depth, request.entries)

    def _account(self, whose: admin_pb2.QuotaRequest) -> tuple[Volume, quota_admin.Account]:
        volume = self._find(whose.volume)
        number = whose.number
        if whose.kind == ops.QUOTA_DIRECTORY and not number:
            number = self._inode(admin_pb2.InodeInfoRequest(volume=whose.volume, path=whose.path)).ino
        return volume, quota_admin.account(self._txn, volume, whose.kind, number)

    # --- the server ---

    @answering
    async def Status(self, request: admin_pb2.StatusRequest, context: object) -> admin_pb2.StatusReply:
        return status.reply(self._resources, self._leadership)

    @answering
    async def Checkpoint(self, request: admin_pb2.CheckpointRequest, context: object) -> admin_pb2.CheckpointReply:
        return admin_pb2.CheckpointReply(index=await self._resources.pressure.checkpoint_now())

    @streaming
    async def SlicesInUse(
        self, request: admin_pb2.SlicesInUseRequest, context: object
    ) -> AsyncGenerator[admin_pb2.SlicesInUsePiece, None]:
        if not request.copies and mirror.find(self._txn) is not None:
            message = "this cluster is a mirror, and does not know the newest objects; look for garbage at its source"
            raise AdminError(errno.EROFS, "mirror", message)
        fence = succession.fence(self._txn)
        if fence is not None:
            raise AdminError(errno.EROFS, "replaced", f"{succession.text(fence)}. Look for garbage there")
        async with self._viewing:  # one at a time: a view keeps pages of the store
            await self._current()
            view = self._resources.view()
            overdue = asyncio.get_running_loop().call_later(VIEW_LIFE_S, view.close)
            try:
                for volume, held in quarantine.all_quarantines(view):
                    raise CorruptState(quarantine.text(volume, held))
                pieces = slices_in_use.pieces(view, copies=request.copies)
                while (piece := await asyncio.to_thread(next, pieces, None)) is not None:
                    yield piece
            except CorruptState as damage:
                message = f"the metadata is damaged, so unused objects cannot be found: {damage}. Run `keelfs fsck`"
                raise AdminError(errno.EIO, "damaged", message) from damage
            finally:
                overdue.cancel()
                view.close()

    @answering
    async def Repair(self, request: raft_pb2.Repair, context: object) -> admin_pb2.RepairReply:
        # Completed even if the caller disconnects: memory must follow the state.
        return await asyncio.shield(asyncio.create_task(self._repair(self._reign(), request)))

    async def _repair(self, leader_state: LeaderState, request: raft_pb2.Repair) -> admin_pb2.RepairReply:
        op = log_format.decode_repair(request)
        require_sane(op)
        result = await leader_state.writes.call(op)
        if result.errno:
            raise AdminError(result.errno, "moved-on", result.detail)
        _log.warning("the state was repaired", changes=len(op.changes), corrections=len(op.corrections))
        if self._renewal is not None:
            self._renewal.cancel()
        self._renewal = asyncio.get_running_loop().call_later(RENEW_S, self._leadership.renew)
        return admin_pb2.RepairReply(changes=result.count)

    # --- inodes ---

    @answering
    async def InodeInfo(self, request: admin_pb2.InodeInfoRequest, context: object) -> admin_pb2.InodeInfoReply:
        await self._current()
        leader_state = self._reign() if request.at_leader else self._leadership.leader_state
        inode = self._inode(request)
        volume = reads.volume(self._txn, inode.volume)
        reply = admin_pb2.InodeInfoReply(
            attr=wire.encode_attr(inode),
            paths=reads.paths(self._txn, inode.ino, PATHS_SHOWN_MAX),
            xattr_names=reads.listxattr(self._txn, inode.ino),
            open_by=leader_state.open_files.count_of_inode(inode.ino) if leader_state is not None else 0,
        )
        if inode.is_symlink:
            reply.symlink = reads.readlink(self._txn, inode.ino)
        elif inode.is_reg:
            self._add_chunks(reply, inode, volume)
        held = leader_state.leases.holder(inode) if leader_state is not None else None
        if held is not None:
            reply.leased_to = held.client
            reply.leased_directory = next(iter(reads.paths(self._txn, held.directory, 1)), b"")
        elif leader_state is not None:
            sessions = filter(None, map(leader_state.sessions.get, leader_state.interest.holders(inode)))
            clients = sorted(session.client for session in sessions)
            reply.shared_by = len(clients)
            reply.shared_with.extend(clients[:MOUNTS_SHOWN_MAX])
        return reply

    def _inode(self, request: admin_pb2.InodeInfoRequest | admin_pb2.SummaryRequest) -> Inode:
        if len(request.path) > wire.PATH_BYTES_MAX:
            raise AdminError(errno.ENAMETOOLONG, "bad-path", f"the path is longer than {wire.PATH_BYTES_MAX} bytes")
        if request.ino:
            volume = self._find(request.volume).id if request.volume else 0
            inode = reads.getattr(self._txn, request.ino)
            if volume not in (0, inode.volume):
                message = f"inode {request.ino} is not in volume {request.volume!r}"
                raise AdminError(errno.ENOENT, "other-volume", message)
            return inode
        root = self._find(request.volume).root
        path = request.path.strip(b"/")
        return reads.resolve(self._txn, root, path) if path else reads.getattr(self._txn, root)

    def _add_chunks(self, reply: admin_pb2.InodeInfoReply, inode: Inode, volume: Volume) -> None:
        """Add the chunks that have extents, up to a readable number."""
        size = block_bytes(volume.settings_json)
        spanned = -(-inode.size // CHUNK_BYTES)
        shown = extents = first = 0
        while first < spanned:
            part = reads.read_slices(self._txn, inode.ino, first, min(64, spanned - first))
            shared = reads.shared_slices(self._txn, part)
            for index, found in sorted(part.chunks.items()):
                shown += 1
                extents += len(found)
                if shown > CHUNKS_SHOWN_MAX or extents > EXTENTS_SHOWN_MAX:
                    reply.truncated = True
                    return
                chunk = reply.chunks.add(index=index)
                for e in found:
                    objects = [] if e.inline else object_keys(*named(volume, e), size)
                    added = chunk.extents.add(
                        pos=e.pos, len=e.length, slice=e.slice, off=e.off, size=e.size, inline=e.inline, objects=objects
                    )
                    added.owners = shared.get(e.slice, 1)
            first += part.covered
            if first >= 64 * CHUNKS_SHOWN_MAX:  # a file that is nearly all hole
                reply.truncated = first < spanned
                return


def named(volume: Volume, extent: Extent) -> tuple[str, Extent]:
    """The prefix of an extent's objects, and the extent with the slice's number there (DUMPS.md)."""
    settings = json.loads(volume.settings_json or "{}")
    origin, number = extent.slice >> ORIGIN_SHIFT, extent.slice & (1 << ORIGIN_SHIFT) - 1
    prefix = settings["origins"][str(origin)]["prefix"] if origin else settings.get("prefix", volume.name)
    return prefix, extent._replace(slice=number)


def object_keys(volume: str, extent: Extent, block: int) -> list[str]:
    """The objects that hold an extent's bytes (ARCHITECTURE.md, Object data)."""
    number = extent.slice
    prefix = f"{volume}/chunks/{number // 1_000_000}/{number // 1000}/{number}"
    first, last = extent.off // block, (extent.off + extent.length - 1) // block
    return [f"{prefix}_{index}_{min(block, extent.size - index * block)}" for index in range(first, last + 1)]


def _concerns_only_backups(settings_json: str) -> bool:
    """Each backup notes its result in the volume's settings. That is no reason to recall leases."""
    try:
        changes = json.loads(settings_json)
    except (ValueError, RecursionError):
        return False
    return isinstance(changes, dict) and all(name.startswith("backup_") for name in changes)
