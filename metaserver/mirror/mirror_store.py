"""Tracks the copying of file data to a mirror's own store: which slices are new, and how far the copying has come.

A separate process copies the data (keelfs/admin/stores/mirror_copying.py). It is started here and ends with the leadership.
It asks first for all slices in use, and then repeatedly for new ones. These are kept in memory, up to a limit. A process that
asks too late, or asks a new leader, must list everything again. The same applies when a directory is moved to where data is
copied.

The progress of the copying is in the log (core/cluster/mirror.py), so that the next leader and the source know it. Pending data
is only reported, not logged.
"""

from __future__ import annotations

import asyncio
import errno
import time
from collections import deque
from collections.abc import Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

from keelfs.base.log import get_logger
from keelfs.core import entry as ops
from keelfs.core import footprint, keys
from keelfs.core.cluster import catalog, chosen, mirror, positions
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
from keelfs.metaserver.errors import AdminError
from keelfs.metaserver.mirror.site_loss import STARTING
from keelfs.metaserver.replica import log_format
from keelfs.metaserver.replica.applier import Proposal
from keelfs.metaserver.replica.directory_paths import DirectoryPaths
from keelfs.protos import changelog_pb2
from keelfs.raft.api import Replicator

_BRINGING: Final = types_that(Does.BRING_DATA)

assert types_that(Does.ADD_SLICES) == {ops.CommitSlices, ops.CreateFile, ops.CompactChunk, ops.Repack}, "add it to `observe`"

_log = get_logger(__name__)

ARRIVALS_MAX: Final = 200_000
ANSWER_MAX: Final = 50_000
#: A mirror that makes no progress for so long is in trouble.
STALLED_S: Final = 60.0
#: A moved file with more slices is found by listing everything again.
_FILE_SLICES_MAX: Final = 10_000
#: A pack is not recorded again while it is among this many of the newest slices.
_RECENT: Final = 64
_LOOK_S: Final = 1.0
_AGAIN_S: Final = 2.0


class Arrival(NamedTuple):
    slice: int
    size: int
    volume: int


class Copying:
    """The copying of one leadership at a mirror. `run` lasts until cancelled."""

    def __init__(self, txn: ReadTxn, replicator: Replicator, config: ServerConfig, now_ns: int) -> None:
        self._txn = txn
        self._replicator = replicator
        self._config = config
        self._arrivals: deque[Arrival] = deque()
        self._next = now_ns  # so that positions of another leadership are not valid here
        self._told = changelog_pb2.CopyReport(trouble=STARTING)
        self._started_s = time.monotonic()
        self._waiting_since_s: float | None = None  # for a report, while the store is behind

    # --- new slices ---

    def observe(self, items: Sequence[Item], results: Sequence[Result]) -> None:
        """Record the new slices of the source's entries that were just applied. What counts is where files are now, and in
        the snapshots of these entries. Older snapshots have none of this data."""
        at = mirror.find(self._txn)
        if at is None or at.store is None:
            return
        created = [got.first for item, got in zip(items, results, strict=True) if type(item.op) is ops.CreateSnapshot]
        wanted = Chosen(self._txn, at.store.only, min(filter(None, created), default=None))
        for item, result in zip(items, results, strict=True):
            op = item.op
            if result.errno or result.again:
                continue
            if isinstance(op, ops.CommitSlices) and result.inode is not None:
                self._committed(wanted, op.ino, op.slices, result.inode.volume)
            elif isinstance(op, ops.CreateFile) and result.inode is not None:
                self._committed(wanted, result.inode.ino, [op.data] if op.data else [], result.inode.volume)
            elif isinstance(op, ops.CompactChunk):
                self._rewritten(wanted, [op.ino], op.slice, sum([length for _, length in op.ranges]))
            elif isinstance(op, ops.Repack):
                self._rewritten(wanted, [ino for ino, _ in op.chunks], op.slice, op.size)
            elif isinstance(op, ops.FinishLoad | ops.Repair) or (isinstance(op, ops.SetVolume) and op.moves_data):
                # A volume is not read until it is loaded. After a move the data has to be copied from another store.
                self._forget()
            elif isinstance(op, ops.ReceiveVolume) and result.first:  # the volume has arrived from another Raft group
                self._forget()
            elif chosen.directories(at.store.only):
                for ino in _brought(wanted, op, result):
                    self._bring(wanted, ino)

    def _committed(self, wanted: Chosen, ino: int, slices: Sequence[ops.NewSlice], volume: int) -> None:
        """Record the slices of a commit. A file that joins a pack may be the first one of it whose data is copied."""
        if (inode := footprint.find(self._txn, ino)) is not None and not wanted.has(inode):
            return
        for one in {one.slice: one for one in slices if one.slice and not one.data}.values():
            arrival = Arrival(one.slice, one.size, volume)
            if not one.joins or arrival not in islice(reversed(self._arrivals), _RECENT):
                self._add(arrival)

    def _rewritten(self, wanted: Chosen, files: Sequence[int], slice_id: int, size: int) -> None:
        """Record a slice to which a compaction has moved data of these files."""
        inodes = [footprint.find(self._txn, ino) for ino in files]
        if copied := next((one for one in inodes if one is not None and wanted.has(one)), None):
            self._add(Arrival(slice_id, size, copied.volume))
        elif None in inodes:  # gone since, but perhaps shared before
            self._forget()

    def _bring(self, wanted: Chosen, ino: int) -> None:
        """Record the slices of an existing inode that was moved to where data is copied, if it is still there or a
        snapshot has it there."""
        saved = wanted.saved_inode(ino)
        inode = footprint.find(self._txn, ino) or saved
        if inode is None or not wanted.has(inode):
            return
        if inode.is_dir or saved is not None:
            self._forget()
            return
        found: dict[int, int] = {}
        for _, value in self._txn.scan(keys.chunks(ino)):
            found.update({one.slice: one.size for one in extents.slices(value) if not one.inline})
            if len(found) > _FILE_SLICES_MAX:
                self._forget()
                return
        for slice_id, size in found.items():
            self._add(Arrival(slice_id, size, inode.volume))

    def _add(self, one: Arrival) -> None:
        self._arrivals.append(one)
        self._next += 1
        if len(self._arrivals) > ARRIVALS_MAX:
            self._arrivals.popleft()

    def _forget(self) -> None:
        self._arrivals.clear()
        self._next += 1

    def arrived(self, after: int) -> changelog_pb2.ArrivedReply:
        """The slices that are new since the position `after`."""
        at = mirror.find(self._txn)
        reply = changelog_pb2.ArrivedReply(position=self._next, group=catalog.own_group(self._txn))
        if at is None:
            return reply
        if at.store is not None:
            reply.store = at.store.url
            reply.only.extend(at.store.only)
        first = self._next - len(self._arrivals)
        if not first <= after <= self._next:
            reply.missed = True
            return reply
        new = list(islice(self._arrivals, after - first, after - first + ANSWER_MAX))
        reply.position = after + len(new)
        for one in new:
            reply.slices.append(one.slice)
            reply.sizes.append(one.size)
            reply.volumes.append(one.volume)
        if reply.position == self._next:
            reply.source_index, reply.source_ns = at.index, at.now_ns
        return reply

    # --- progress ---

    async def report(self, told: changelog_pb2.CopyReport) -> None:
        """Handle a progress report of the copying process. Raises FsError, ReplicationError."""
        at = mirror.find(self._txn)
        if at is None or at.store is None or at.store.url != told.store:
            raise FsError(errno.ESTALE, "the mirror's store was changed")
        incomplete = tuple(told.incomplete) if len(told.incomplete) <= positions.COVERS_MAX else (positions.EVERY_VOLUME,)
        progress = ops.MirrorStore(told.store, told.data_index, told.data_ns, incomplete=incomplete)
        if told.data_index and at.store.is_changed_by(progress):
            await self._propose(progress)
        self._told, self._waiting_since_s = told, None

    async def set_store(self, url: str, only: tuple[str, ...] = ()) -> None:
        """Set the mirror's store; empty: none. `only`: see core/cluster/mirror.py. Raises FsError, ReplicationError."""
        await self._propose(ops.MirrorStore(url, only=only))
        self._told, self._started_s = changelog_pb2.CopyReport(trouble=STARTING), time.monotonic()
        _log.info("the mirror's store was changed", store=url or None)

    def trouble(self, at: mirror.Mirror) -> str:
        """Say why data is not copied. A process that hangs reports nothing, so this notices its silence. Call it regularly."""
        if self._told.trouble == STARTING and (silent_s := time.monotonic() - self._started_s) > STALLED_S:
            return f"the copying process has not reported for {silent_s:.0f} s"
        if at.store is None or not at.store.whole or at.store.index >= at.index:
            self._waiting_since_s = None
        elif self._waiting_since_s is None:
            self._waiting_since_s = time.monotonic()
        elif (waited_s := time.monotonic() - self._waiting_since_s) > STALLED_S:
            return self._told.trouble or f"copying has made no progress for {waited_s:.0f} s"
        return self._told.trouble

    def status(self, at: mirror.Mirror) -> dict[str, Any]:
        """The fields of MirrorStatusReply about the store."""
        if at.store is None:
            return {}
        whole = at.store.whole
        return {
            "store": at.store.url,
            "only_by_inode": at.store.only,
            "data_index": at.store.index if whole else 0,
            "data_lag_ms": max(at.now_ns - at.store.now_ns, 0) // 1_000_000 if whole and at.store.index < at.index else 0,
            "pending_bytes": self._told.pending_bytes,
            "lost_blocks": self._told.lost_blocks,
            "data_trouble": self.trouble(at),
        }

    async def names(self, at: mirror.Mirror) -> list[str]:
        """The volumes and directories whose data is copied, in readable form: directories as paths."""
        only = at.store.only if at.store is not None else ()
        below = chosen.directories(only)
        paths = await DirectoryPaths(self._txn).of(below.values()) if below else {}

        def name(one: str) -> str:
            volume = one.partition("/")[0]
            is_elsewhere = catalog.home(self._txn, volume) != catalog.own_group(self._txn)
            missing = b" (a directory in another Raft group)" if is_elsewhere else b" (a directory that was removed)"
            return volume + (paths[below[one]] or missing).decode("utf-8", "backslashreplace")

        return [name(one) if one in below else one for one in only]

    async def _propose(self, op: ops.MirrorStore) -> None:
        item = ops.Item(0, 0, 0, op)
        # Time 0: the state's own time counts, which is the source's.
        payload = log_format.encode_payload(0, [(item, None, None)])
        results: Sequence[Result] = await self._replicator.propose(payload, Proposal(0, (item,)))
        if results[0].errno:
            raise FsError(results[0].errno, results[0].detail)

    # --- the process ---

    async def run(self) -> None:
        """Keep a copying process running while the mirror has a store of its own."""
        command = self._config.copy_command
        while command:
            at = mirror.find(self._txn)
            if at is None:
                return
            if at.store is None:
                await asyncio.sleep(_LOOK_S)
                continue
            code = await self._copy(command)
            _log.info("the copying process of the mirror's store has ended; restarting it", code=code)
            await asyncio.sleep(_AGAIN_S)

    async def _copy(self, command: Sequence[str]) -> int:
        """Run one copying process until it ends. It logs to the server's own log."""
        config = self._config
        address = config.advertise_admin or config.admin
        async with child_process.running([*command, "--admin", address], env=child_process.environment(config)) as process:
            return await process.wait()


def _brought(wanted: Chosen, op: ops.Op, result: Result) -> list[int]:
    """The existing inodes that an operation has given a new place or contents. Those that come from a directory that is copied
    as well are left out."""
    moved: list[tuple[Inode | None, int]] = []
    if isinstance(op, ops.Rename):
        moved = [(result.inode, op.parent), *([(result.other, op.parent2)] if op.flags & ops.RENAME_EXCHANGE else ())]
    elif type(op) in _BRINGING:
        moved = [(result.inode, 0)]
    return [inode.ino for inode, origin in moved if inode is not None and not wanted.has_directory(origin)]


def require_data(at: mirror.Mirror, *, nearly: bool = False) -> None:
    """Check that a mirror with its own store has all data before it is promoted. Raises AdminError. With `nearly`, the most
    recent data may be missing."""
    if at.store is not None and not (at.store.whole if nearly else mirror.is_whole(at)):
        come = f"all data up to the source's index {at.store.index} is there" if at.store.whole else "it was never whole yet"
        message = (
            f"the mirror's own store {at.store.url} lacks data that the metadata name ({come}, they are at {at.index}): wait "
            "until 'keelfs mirror status' shows nothing pending, or use --force: then files lack what was not copied, unless "
            "the source's store can still be read"
        )
        raise AdminError(errno.EBUSY, "data-pending", message)
