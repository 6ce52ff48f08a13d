"""Tracks the copying of file data to a mirror's own store: which slices are new, and how far the copy has progressed.

A separate process copies the data (keelfs/admin/stores/mirror_copying.py). It is started here, and stops with the leadership.
The process begins with a full listing of the slices in use. Then it polls this module for new slices, which are kept in memory
up to a limit. It needs another full listing if it polls too late, if the leader has changed, if a directory is moved into a
copied tree, or if a chosen path leads to other data.

The progress of the copying is logged (core/cluster/mirror.py), so that the next leader and the source know it. The amount of
data that remains to be copied is not logged. It is the last count of the process, plus the slices that are new since then.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import time
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

from keelfs.base.events import wait_at_most
from keelfs.base.log import get_logger
from keelfs.base.tasks import BackgroundTasks
from keelfs.core import entry as ops
from keelfs.core import footprint, keys
from keelfs.core.cluster import catalog, chosen, formats, mirror, positions
from keelfs.core.cluster.chosen import Chosen
from keelfs.core.data import extents
from keelfs.core.declaration import Does
from keelfs.core.entry import Item, Result
from keelfs.core.errors import FsError
from keelfs.core.model import Inode
from keelfs.core.operations import types_that
from keelfs.core.txn import ReadTxn
from keelfs.metaserver import child_process
from keelfs.metaserver.config import ServerConfig
from keelfs.metaserver.errors import AdminError, require_success
from keelfs.metaserver.mirror.followed_paths import FollowedPaths
from keelfs.metaserver.mirror.site_loss import STARTING
from keelfs.metaserver.node_time import NodeTime
from keelfs.metaserver.replica.applier import log_entry
from keelfs.protos import changelog_pb2
from keelfs.raft.api import Replicator
from keelfs.raft.errors import ReplicationError

_BRINGING: Final = types_that(Does.BRING_DATA)

assert types_that(Does.ADD_SLICES) == {ops.CommitSlices, ops.CreateFile, ops.CompactChunk, ops.Repack}, "add it to `observe`"

_log = get_logger(__name__)

ARRIVALS_MAX: Final = 200_000
ANSWER_MAX: Final = 50_000
#: A mirror that makes no progress for this long is reported as stalled.
STALLED_S: Final = 60.0
#: Moving a file with more slices than this into a copied tree forces a full listing.
_FILE_SLICES_MAX: Final = 10_000
#: A pack is not recorded again if it is among the last _RECENT recorded slices.
_RECENT: Final = 64
_CHECK_INTERVAL_S: Final = 1.0
RESTART_DELAY_S: Final = 2.0


class Arrival(NamedTuple):
    slice: int
    size: int
    volume: int


class Copying:
    """Supervises the copying of file data during one leadership at a mirror. `run` lasts until cancelled."""

    def __init__(self, txn: ReadTxn, replicator: Replicator, config: ServerConfig, node_time: NodeTime) -> None:
        self._txn = txn
        self._replicator = replicator
        self._config = config
        self._time = node_time
        self._paths = FollowedPaths(txn)
        self._arrivals: deque[Arrival] = deque()
        # The position of the next arrival. Numbering starts at the current time, so that a position from another leadership is
        # out of range and forces a full listing.
        self._next = node_time.steady_ns()
        self._recorded_from = self._next  # all new slices since this position were recorded
        self._arrived_bytes = 0
        self._store_changed = asyncio.Event()
        self._count: changelog_pb2.CopyReport | None = None  # the last report with a usable count
        self._last_report = changelog_pb2.CopyReport(trouble=STARTING)
        self._started_s = time.monotonic()
        self._waiting_since_s: float | None = None  # since when the store has lagged without a report

    # --- new slices ---

    def observe(self, items: Sequence[Item], results: Sequence[Result]) -> None:
        """Record the new slices of the source's entries that were just applied.

        Whether a file is copied depends on its current location, and on its location in snapshots that these entries created.
        Older snapshots cannot contain the new data.
        """
        position = mirror.find(self._txn)
        if position is None or position.store is None:
            return
        # The result of a CreateSnapshot has the new snapshot's ID in `first`.
        created = [outcome.first for item, outcome in zip(items, results, strict=True) if type(item.op) is ops.CreateSnapshot]
        selection = Chosen(self._txn, position.store.only, min(filter(None, created), default=None))
        if self._paths.has_new_data(position, selection):
            self._force_full_listing()
        has_directories = any("/" in selector for selector in position.store.only)
        for item, result in zip(items, results, strict=True):
            op = item.op
            if result.errno or result.again:
                continue
            if isinstance(op, ops.CommitSlices) and result.inode is not None:
                self._record_commit(selection, op.ino, op.slices, result.inode.volume)
            elif isinstance(op, ops.CreateFile) and result.inode is not None:
                self._record_commit(selection, result.inode.ino, [op.data] if op.data else [], result.inode.volume)
            elif isinstance(op, ops.CompactChunk):
                self._record_compaction(selection, [op.ino], op.slice, sum([length for _, length in op.ranges]))
            elif isinstance(op, ops.Repack):
                self._record_compaction(selection, [ino for ino, _ in op.chunks], op.slice, op.size)
            elif isinstance(op, ops.FinishLoad | ops.Repair) or (isinstance(op, ops.SetVolume) and op.moves_data):
                # Force a full listing. A volume is not copied while it is being loaded, and after a change of its store, its
                # data comes from the new store.
                self._force_full_listing()
            elif isinstance(op, ops.ReceiveVolume) and result.first:  # the volume has arrived from another Raft group
                self._force_full_listing()
            elif has_directories:
                for ino in _moved_inodes(selection, op, result):
                    self._record_moved_inode(selection, ino)

    def _record_commit(self, selection: Chosen, ino: int, slices: Sequence[ops.NewSlice], volume: int) -> None:
        """Record the slices of a commit.

        This includes a pack that existed before: it may not have been copied, if none of its other files is selected for
        copying.
        """
        if (inode := footprint.find(self._txn, ino)) is not None and not selection.has(inode):
            return
        uploaded = {new_slice.slice: new_slice for new_slice in slices if new_slice.slice and not new_slice.data}
        for new_slice in uploaded.values():
            arrival = Arrival(new_slice.slice, new_slice.size, volume)
            if not new_slice.joins or arrival not in islice(reversed(self._arrivals), _RECENT):
                self._add(arrival)

    def _record_compaction(self, selection: Chosen, files: Sequence[int], slice_id: int, size: int) -> None:
        """Record a slice to which a compaction has moved data of these files."""
        inodes = [footprint.find(self._txn, ino) for ino in files]
        if selected_inode := next((inode for inode in inodes if inode is not None and selection.has(inode)), None):
            self._add(Arrival(slice_id, size, selected_inode.volume))
        elif None in inodes:  # a file was deleted since, but another file may share the slice
            self._force_full_listing()

    def _record_moved_inode(self, selection: Chosen, ino: int) -> None:
        """Record the slices of an inode that was moved into a copied tree, if it is still there, live or in a snapshot."""
        saved = selection.saved_inode(ino)
        inode = footprint.find(self._txn, ino) or saved
        if inode is None or not selection.has(inode):
            return
        if inode.is_dir or saved is not None:
            self._force_full_listing()
            return
        slice_sizes: dict[int, int] = {}
        for _, value in self._txn.scan(keys.chunks(ino)):
            slice_sizes.update({extent.slice: extent.size for extent in extents.slices(value) if not extent.inline})
            if len(slice_sizes) > _FILE_SLICES_MAX:
                self._force_full_listing()
                return
        for slice_id, size in slice_sizes.items():
            self._add(Arrival(slice_id, size, inode.volume))

    def _add(self, arrival: Arrival) -> None:
        self._arrivals.append(arrival)
        self._arrived_bytes += arrival.size
        self._next += 1
        if len(self._arrivals) > ARRIVALS_MAX:
            self._arrivals.popleft()

    def _force_full_listing(self) -> None:
        self._arrivals.clear()
        self._next += 1
        self._recorded_from = self._next

    def arrived(self, after: int) -> changelog_pb2.ArrivedReply:
        """The slices that are new since the position `after`."""
        position = mirror.find(self._txn)
        self.observe((), ())  # so that later entries are compared with what the paths lead to now
        reply = changelog_pb2.ArrivedReply(position=self._next, group=catalog.own_group(self._txn))
        reply.arrived_bytes = self._arrived_bytes
        if position is None:
            return reply
        if position.store is not None:
            reply.store = position.store.url
            reply.only.extend(position.store.only)
        first = self._next - len(self._arrivals)
        if not first <= after <= self._next:
            reply.missed = True
            return reply
        arrivals = list(islice(self._arrivals, after - first, after - first + ANSWER_MAX))
        reply.position = after + len(arrivals)
        for arrival in arrivals:
            reply.slices.append(arrival.slice)
            reply.sizes.append(arrival.size)
            reply.volumes.append(arrival.volume)
        if reply.position == self._next:
            reply.source_index, reply.source_ns = position.index, position.now_ns
        else:
            reply.arrived_bytes -= sum(later.size for later in islice(self._arrivals, reply.position - first, None))
        return reply

    # --- progress ---

    async def report(self, report: changelog_pb2.CopyReport) -> None:
        """Handle a progress report of the copying process. Raises FsError, ReplicationError."""
        position = mirror.find(self._txn)
        if position is None or position.store is None or position.store.url != report.store:
            raise FsError(errno.ESTALE, "the mirror's store was changed")
        # A copier that waits repeats its old count, which must not replace a newer one.
        if self._is_current(report) and (report.only_count or _count_of(report) != _count_of(self._last_report)):
            self._count = report
        if report.only_count:
            return
        incomplete = tuple(report.incomplete) if len(report.incomplete) <= positions.COVERS_MAX else (positions.EVERY_VOLUME,)
        progress = ops.MirrorStore(report.store, report.data_index, report.data_ns, incomplete=incomplete)
        if report.data_index and position.store.is_changed_by(progress):
            await self._propose(progress)
        self._last_report, self._waiting_since_s = report, None

    def _is_current(self, count: changelog_pb2.CopyReport) -> bool:
        """Whether all data that a count does not cover has been recorded."""
        return self._recorded_from <= count.position <= self._next and count.arrived_bytes <= self._arrived_bytes

    def _pending(self) -> tuple[int, bool]:
        """Return the size of the data that remains to be copied, and whether that is all."""
        if (count := self._count) is None:
            return self._last_report.pending_bytes, False
        return count.pending_bytes + self._arrived_bytes - count.arrived_bytes, self._is_current(count)

    async def set_store(self, url: str, only: tuple[str, ...] = ()) -> None:
        """Set the mirror's store, or remove it if `url` is empty.

        See core/cluster/mirror.py for `only`. Raises FsError, ReplicationError.
        """
        if any(map(chosen.path_of, only)) and not formats.has_0_6(self._txn):
            raise FsError(errno.EOPNOTSUPP, "a mirror can follow a path only after `keelfs cluster finalize` at its source")
        await self._propose(ops.MirrorStore(url, only=only))
        self._force_full_listing()
        self._count = None
        self._last_report, self._started_s = changelog_pb2.CopyReport(trouble=STARTING), time.monotonic()
        self._store_changed.set()
        _log.info("the mirror's store was changed", store=url or None)

    def trouble(self, position: mirror.Mirror) -> str:
        """Return the reason why data is not being copied, or "".

        Call this regularly, because it also detects a hung copying process by its silence.
        """
        if self._last_report.trouble == STARTING and (silent_s := time.monotonic() - self._started_s) > STALLED_S:
            return f"the copying process has not reported for {silent_s:.0f} s"
        if position.store is None or not position.store.whole or position.store.index >= position.index:
            self._waiting_since_s = None
        elif self._waiting_since_s is None:
            self._waiting_since_s = time.monotonic()
        elif (waited_s := time.monotonic() - self._waiting_since_s) > STALLED_S:
            return self._last_report.trouble or f"copying has made no progress for {waited_s:.0f} s"
        return self._last_report.trouble or self._paths.trouble(position)

    def status(self, position: mirror.Mirror) -> dict[str, Any]:
        """The fields of MirrorStatusReply about the store."""
        if position.store is None:
            return {}
        is_complete, (pending_bytes, is_known) = position.store.whole, self._pending()
        return {
            "store": position.store.url,
            "only_by_inode": position.store.only,
            "data_index": position.store.index if is_complete else 0,
            "data_incomplete": bool(position.store.incomplete),
            "pending_bytes": pending_bytes,
            "pending_known": is_known,
            "lost_blocks": self._last_report.lost_blocks,
            "data_trouble": self.trouble(position),
        }

    async def names(self, position: mirror.Mirror) -> list[str]:
        """The volumes and directories whose data is copied, in readable form: directories as paths."""
        return await self._paths.names(position.store.only if position.store is not None else ())

    async def replace_inodes(self) -> None:
        """Replace the directories that are chosen by inode with their paths, once that is possible. Runs until cancelled."""
        while True:
            if (store := self._store()) is not None and (only := await self._paths.as_paths(store.only)) != store.only:
                with contextlib.suppress(FsError, ReplicationError):
                    if (now := self._store()) is not None and (now.url, now.only) == (store.url, store.only):
                        await self.set_store(store.url, only)
            await asyncio.sleep(_CHECK_INTERVAL_S)

    def _store(self) -> mirror.MirrorStoreRecord | None:
        return None if (position := mirror.find(self._txn)) is None else position.store

    async def _propose(self, op: ops.MirrorStore) -> None:
        require_success(*await log_entry(self._replicator, [op], now_ns=0, wall_ns=self._time.wall_ns()))

    # --- the process ---

    async def run(self) -> None:
        """Keep a copying process running while the mirror has a store of its own. Another store gets a new one at once."""
        while self._config.copy_command:
            self._store_changed.clear()
            position = mirror.find(self._txn)
            if position is None:
                return
            if position.store is None:
                await wait_at_most(self._store_changed, _CHECK_INTERVAL_S)
            elif (code := await run_copier(self._config, self._store_changed.wait)) is not None:
                _log.info("the copying process of the mirror's store has ended; restarting it", code=code)
                await wait_at_most(self._store_changed, RESTART_DELAY_S)


async def run_copier(config: ServerConfig, outdated: Callable[[], Coroutine[Any, Any, object]]) -> int | None:
    """Run one copying process, and return its exit code. If `outdated` returns first, kill it and return None."""
    async with BackgroundTasks(awaited=True) as tasks:
        process = tasks.start(_copier(config))
        await asyncio.wait((process, tasks.start(outdated())), return_when=asyncio.FIRST_COMPLETED)
        return process.result() if process.done() else None


async def _copier(config: ServerConfig) -> int:
    """The process logs to the server's own log."""
    command = [*config.copy_command, "--admin", config.advertise_admin or config.admin]
    async with child_process.running(command, env=child_process.environment(config)) as process:
        return await process.wait()


def _count_of(report: changelog_pb2.CopyReport) -> tuple[int, int]:
    return report.pending_bytes, report.position


def _moved_inodes(selection: Chosen, op: ops.Op, result: Result) -> list[int]:
    """Return the existing inodes that an operation has moved or given new contents.

    Inodes that came from a directory that is selected for copying are omitted.
    """
    moved: list[tuple[Inode | None, int]] = []
    if isinstance(op, ops.Rename):
        moved = [(result.inode, op.parent)]
        if op.flags & ops.RENAME_EXCHANGE:
            moved.append((result.other, op.parent2))
    elif type(op) in _BRINGING:
        moved = [(result.inode, 0)]
    return [inode.ino for inode, origin in moved if inode is not None and not selection.has_directory(origin)]


def require_data(position: mirror.Mirror, *, nearly: bool = False) -> None:
    """Check that a mirror with its own store has all data before it is promoted. Raises AdminError. With `nearly`, the most
    recent data may be missing."""
    if position.store is not None and not (position.store.whole if nearly else mirror.is_whole(position)):
        store = position.store
        progress = f"it has all data up to the source's index {store.index}" if store.whole else "its first copy is unfinished"
        message = (
            f"the mirror's own store {store.url} lacks data that the metadata refers to ({progress}, and the metadata is at "
            f"index {position.index}): wait until 'keelfs mirror status' shows nothing pending, or use --force, which loses "
            "the uncopied data unless the source's store can still be read"
        )
        raise AdminError(errno.EBUSY, "data-pending", message)
