"""The replicator of a single node: a log with group commit, and the application of its entries.

Proposals that arrive while a sync runs share the next one. A batch is written to the log with one durable write, then applied
in index order and answered in the same order. So a result means durable and applied. Rules:
- While a thread syncs the next batch, the loop applies the last one (syncer.py decides where a sync runs).
- Refused means that the entry is not in the log. Any failure that leaves doubt (a failed disk, an exception from apply or a
  callback) stops the replicator: all open and all later calls get Stopped, and `failed` is set so that the process can exit.

A cluster of one could do the same, at three times the CPU per entry (docs/internals/decisions/0002-write-ahead-log.md).

Not here: the content of payloads, and when to trim (the owner of the state machine decides).
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from keelfs.base.log import get_logger
from keelfs.raft.answers import Done, settle
from keelfs.raft.api import UNFINISHED, ReplicatorStatus, StateMachine
from keelfs.raft.errors import LogCorrupt, Refused, ReplicationError, Stopped
from keelfs.raft.log.disk import Disk, RealDisk
from keelfs.raft.log.identity import NodeIdentity, load_or_create
from keelfs.raft.log.record import DATA, MARKER, PAYLOAD_MAX, LogEntry, record_size
from keelfs.raft.log.spares import Housekeeper
from keelfs.raft.log.sync_policy import SyncPolicy
from keelfs.raft.log.syncer import SyncCounters, Syncer
from keelfs.raft.log.wal import Wal, WalOptions

TERM = 1
log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class LocalOptions:
    wal: WalOptions = field(default_factory=WalOptions)
    queue_entries_max: int = 65536
    queue_bytes_max: int = 64 << 20
    batch_entries_max: int = 8192
    batch_bytes_max: int = 4 << 20
    replay_bytes: int = 4 << 20


class _Proposal(NamedTuple):
    payload: bytes
    hint: object | None
    done: Done
    size: int  # in the log


class LocalReplicator:
    """Implements keelfs.raft.api.Replicator on one directory.
    `failed` resolves to the reason when the replicator stops by itself."""

    failed: asyncio.Future[ReplicationError]
    identity: NodeIdentity

    def __init__(
        self,
        directory: str | os.PathLike[str],
        state: StateMachine,
        options: LocalOptions | None = None,
        *,
        disk: Disk | None = None,
        policy: SyncPolicy | None = None,
        housekeeper: Housekeeper | None = None,
    ) -> None:
        self.on_ready: Callable[[], None] = lambda: None
        self._directory = os.fspath(directory)
        self._state = state
        self._options = options or LocalOptions()
        self._disk = disk or RealDisk()
        self._policy = policy
        self._housekeeper = housekeeper
        self._queue: deque[_Proposal] = deque()
        self._queue_bytes = 0
        self._syncing: list[_Proposal] = []
        self._durable: deque[tuple[int, _Proposal]] = deque()  # entries to apply, with their indexes
        self._applying = False
        self._scheduled: asyncio.Handle | None = None  # a flush
        self._stopped: str | None = "the replicator was not started"
        self._failed = False
        self._drained: asyncio.Future[None] | None = None
        self._lock_fd = -1
        self._wal: Wal | None = None
        self._syncer: Syncer

    # -- life ----------------------------------------------------------------------------------------------------------------

    async def start(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.failed = self._loop.create_future()
        self._syncer = Syncer(self._policy)
        try:
            self._wal = wal = await asyncio.to_thread(self._open)
            self._match_state(wal)
            await self._replay(wal)
        except BaseException:
            self._close()
            raise
        self._stopped = None

    async def stop(self) -> None:
        if self._stopped is None:
            self._stopped = "the server is shutting down"
        if self._queue or self._syncing or self._durable:
            self._drained = self._loop.create_future()
            await self._drained
        self._close()

    def _open(self) -> Wal:
        self._disk.make_directory(self._directory)
        self._lock_fd = self._disk.lock(self._directory)
        self.identity = load_or_create(self._disk, self._directory)
        return Wal.open(
            os.path.join(self._directory, "wal"),
            self._options.wal,
            disk=self._disk,
            owner=self.identity.owner,
            housekeeper=self._housekeeper,
        )

    def _match_state(self, wal: Wal) -> None:
        """Check that the log continues the state. A new log starts after the last entry that the state holds."""
        applied = self._state.index_applied
        if wal.last_index == 0 and applied:
            wal.reset(applied, TERM)
        elif wal.first_index > applied + 1:
            raise LogCorrupt(
                f"{self._directory}: the state holds entries up to {applied}, the log begins with {wal.first_index}: those "
                "between are missing. Restore a state and a log that belong together"
            )
        elif wal.last_index < applied:
            raise LogCorrupt(
                f"{self._directory}: the state holds entries up to {applied}, the log ends with {wal.last_index} although it "
                "was synced first: the disk lost acknowledged writes, or the log is an old copy. Restore the log; to go on "
                "with the state alone, move the wal directory away"
            )

    async def _replay(self, wal: Wal) -> None:
        last = wal.last_index
        while (first := self._state.index_applied + 1) <= last:
            for entry in wal.read(first, last, self._options.replay_bytes):
                await self._replay_entry(entry)
            if self._state.index_applied < first:
                raise RuntimeError(f"the state machine did not advance when entry {first} was applied")
            await asyncio.sleep(0)

    async def _replay_entry(self, entry: LogEntry) -> None:
        """Replay one entry. The log of a former cluster node also has entries that are not for the state machine."""
        if entry.kind == DATA:
            result = UNFINISHED
            while result is UNFINISHED:
                if isinstance(result := self._state.apply(entry.index, entry.term, entry.payload, None), asyncio.Future):
                    await result
                    result = UNFINISHED
        elif entry.kind == MARKER:
            self._state.mark(entry.index, entry.payload)
        else:
            self._state.skip(entry.index)

    def _close(self) -> None:
        self._syncer.close()
        if self._wal is not None:
            self._wal.close()
        if self._lock_fd >= 0:
            self._disk.close(self._lock_fd)
            self._lock_fd = -1

    # -- what callers use ----------------------------------------------------------------------------------------------------

    def submit(self, payload: bytes, hint: object | None, done: Done) -> None:
        options = self._options
        size = record_size(len(payload))
        if self._stopped is not None:
            done(Stopped(self._stopped))
        elif len(payload) > PAYLOAD_MAX:
            done(Refused(errno.EFBIG, f"an entry of {len(payload)} bytes is too large, the limit is {PAYLOAD_MAX}"))
        elif len(self._queue) >= options.queue_entries_max or (
            self._queue and self._queue_bytes + size > options.queue_bytes_max
        ):
            done(Refused(errno.EAGAIN, f"{len(self._queue)} entries wait for the log; try again later"))
        else:
            self._queue.append(_Proposal(payload, hint, done, size))
            self._queue_bytes += size
            self._flush_soon()

    def propose(self, payload: bytes, hint: object | None = None) -> asyncio.Future[Any]:
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self.submit(payload, hint, partial(settle, future))
        return future

    @property
    def busy(self) -> bool:
        return bool(self._syncing)

    @property
    def counters(self) -> SyncCounters:
        return self._syncer.counters

    def confirm(self, done: Done) -> None:
        done(self._state.index_applied if self._stopped is None else Stopped(self._stopped))

    async def read_barrier(self) -> int:
        """Return the applied index at once: entries are applied before they are acknowledged, so it is always current."""
        if self._stopped is not None:
            raise Stopped(self._stopped)
        return self._state.index_applied

    def trim(self, index: int) -> None:
        if self._stopped is None and self._wal is not None:
            self._wal.trim(min(index, self._state.index_durable))

    def status(self) -> ReplicatorStatus:
        wal = self._wal
        return ReplicatorStatus(
            role="single" if self._stopped is None else "stopped",
            term=TERM,
            leader=self.identity.node_id if self._stopped is None else None,
            index_last=wal.last_index if wal else 0,
            index_committed=wal.durable_index if wal else 0,
            index_applied=self._state.index_applied,
            log_first=wal.first_index if wal else 0,
            log_bytes=wal.size_bytes if wal else 0,
        )

    @property
    def space_low(self) -> bool:
        """Whether the disk has no room for the next log segment. If so, refuse operations that do not free space."""
        return self._wal is not None and self._wal.space_low

    def reserve(self) -> None:
        """See Wal.reserve."""
        if self._wal is not None:
            self._wal.reserve()

    # -- one batch -----------------------------------------------------------------------------------------------------------

    def _flush_soon(self) -> None:
        if self._scheduled is None and not self._syncing:
            self._scheduled = self._loop.call_soon(self.flush)

    def flush(self) -> None:
        if self._scheduled is not None:
            self._scheduled.cancel()
            self._scheduled = None
        wal = self._wal
        if self._syncing or not self._queue or wal is None:
            return
        batch, size = self._take_batch()
        self._syncing, first = batch, wal.last_index + 1
        try:
            wal.append([(index, TERM, proposal.payload) for index, proposal in enumerate(batch, first)])
        except ReplicationError as error:
            self._synced(first, error)
            return
        self._syncer.run(wal.sync, size, partial(self._synced, first))

    def _take_batch(self) -> tuple[list[_Proposal], int]:
        waiting, remaining = self._queue, self._options.batch_bytes_max
        batch: list[_Proposal] = []
        size = 0
        while waiting and len(batch) < self._options.batch_entries_max:
            more = waiting[0].size
            if batch and size + more > remaining:
                break
            batch.append(waiting.popleft())
            size += more
        self._queue_bytes -= size
        return batch, size

    def _synced(self, first: int, error: Exception | None) -> None:
        """Apply and answer the synced batch that begins with entry `first`. If a thread syncs, start the next sync first."""
        batch, self._syncing = self._syncing, []
        if self._failed:
            self._fail("", batch)
        elif isinstance(error, Refused):
            _answer_all(batch, error)
        elif error is not None:
            self._fail(str(error), batch)
        else:
            self._durable.extend(enumerate(batch, first))
            if self._syncer.in_thread:
                self.on_ready()
                self.flush()
            self._apply()
        if self._queue:
            self._flush_soon()
        self._tell_drained()

    def _tell_drained(self) -> None:
        if self._drained is not None and not (self._queue or self._syncing or self._durable or self._drained.done()):
            self._drained.set_result(None)

    def _go_on_applying(self) -> None:
        self._applying = False
        self._apply()
        self._tell_drained()

    def _apply(self) -> None:
        """Apply what is durable. A callback may submit more, and its sync may end, within this call: the order stays."""
        if self._applying:
            return
        self._applying = True
        apply, durable = self._state.apply, self._durable
        while durable:
            index, (payload, hint, done, _) = durable[0]
            try:
                result = apply(index, TERM, payload, hint)
                if result is UNFINISHED:
                    self._loop.call_soon(self._go_on_applying)
                    return
                if isinstance(result, asyncio.Future):
                    result.add_done_callback(lambda _: self._go_on_applying())
                    return
                durable.popleft()
                done(result)
            except Exception as error:
                log.exception("applying or answering entry %d failed; the replicator stops", index)
                self._fail(f"applying or answering entry {index} failed: {error!r}", [])
                break
        self._applying = False

    def _fail(self, reason: str, batch: list[_Proposal]) -> None:
        """Stop, and fail all waiting proposals: the order of later entries can no longer be trusted."""
        if not self._failed:
            self._failed, self._stopped = True, reason
        stopped = Stopped(self._stopped or reason)
        waiting = [*(proposal for _, proposal in self._durable), *batch, *self._syncing, *self._queue]
        self._durable.clear()
        self._syncing = []
        self._queue.clear()
        self._queue_bytes = 0
        _answer_all(waiting, stopped)
        if not self.failed.done():
            self.failed.set_result(stopped)


def _answer_all(batch: list[_Proposal], error: ReplicationError) -> None:
    for proposal in batch:
        proposal.done(error)
