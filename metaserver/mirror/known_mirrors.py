"""Tracks this cluster's mirrors at its leader: the progress of each, and which deleted data must be kept for it.

Each mirror reports its position once a second: the index up to which it has everything. The leader keeps the reports in memory.
It logs a position (core/cluster/positions.py) when a mirror is new or its `Holdings` change, and otherwise every NOTE_S if
anything else was logged meanwhile. So a mirror adds almost nothing to the log. A new leader may start from positions that are
NOTE_S old, and then keeps slightly more data.

Objects that the slowest mirror may still need are not assigned for deletion. When a mirror lags by more than the retention
time, whether or not it still reports, its retention *lapses*: no data is kept for it until it has caught up. No retention
lapses at the start of a leadership, so that mirrors have time to report after an outage of the source.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from keelfs.base.log import get_logger
from keelfs.core import entry as ops
from keelfs.core import machine, reads
from keelfs.core.cluster import moves, positions
from keelfs.core.cluster.positions import NOTHING, Holdings, MirrorPosition
from keelfs.core.data import sources
from keelfs.core.entry import Item, Result
from keelfs.core.errors import FsError
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.mirror.site_loss import LACKS_BLOCKS
from keelfs.metaserver.replica.writes import Writes
from keelfs.metaserver.resources import ServerResources
from keelfs.protos import changelog_pb2

_log = get_logger(__name__)

NOTE_S: Final = 10.0
GRACE_S: Final = 60.0
_TROUBLE_CHARS_MAX: Final = 500
IN_PART: Final = "has only some volumes, which this version does not support; replace it, and run `keelfs mirror forget`"


class _LastReport(NamedTuple):
    """A mirror's last report. The mirror no longer needs objects that were queued for deletion up to `caught_up_ns`."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    caught_up_ns: int
    at_s: float
    through: str
    trouble: str


class MirrorProgress(NamedTuple):
    """The progress of one mirror.

    `silent_s` is the time since its last report, or None if it has not reported to this leader. `through` is the address of the
    intermediate mirror that it follows, or empty if it follows this cluster directly or has not reported yet.
    """

    cluster: str
    source: str
    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    caught_up_ns: int
    silent_s: float | None
    lapsed: bool
    through: str = ""
    holdings: Holdings = NOTHING


class Mirrors:
    """All mirrors of this cluster."""

    def __init__(self, resources: ServerResources, writes: Writes) -> None:
        retention_s = resources.config.mirror_retention_s
        self._txn = resources.store
        self._writes = writes
        self._clock = resources.clock
        self._last_record = resources.last_record
        self._retention_ns = int(retention_s * 1e9)
        self._grace_s = min(GRACE_S, retention_s)
        self._last_reports: dict[str, _LastReport] = {}
        self._began_s = self._clock()
        self._complete_s: dict[str, float] = {}  # when a mirror last reported that it has everything
        self._changes = 0  # entries in this leadership, not counting NoteMirror
        # Mirror -> (when its position was last logged, the value of `_changes` then). The second element is -1 if the mirror
        # was behind.
        self._noted: dict[str, tuple[float, int]] = {}
        self._late_since: dict[str, float] = {}
        self._lapsed: set[str] = set()

    def observe(self, items: Sequence[Item], results: Sequence[Result]) -> None:
        """Count the entries that a mirror could lack."""
        for item in items:
            if type(item.op) is not ops.NoteMirror:
                self._changes += 1
                return

    async def report(
        self,
        cluster: str,
        source: str,
        index: int,
        now_ns: int,
        *,
        through: str = "",
        node: str = "",
        held: Holdings = NOTHING,
        trouble: str = "",
    ) -> bool:
        """Handle a mirror's report that it has everything up to `index`, whose timestamp is `now_ns`.

        Returns False if the mirror's retention has lapsed. Raises ReplicationError, FsError.
        """
        positions.check(cluster, source, node, held)
        complete = index >= self._last_record()
        # Subtract 1 ns unless the mirror is up to date. Several entries may have the same timestamp, and the mirror may have
        # only the first of them.
        caught_up_ns = machine.last_time(self._txn) if complete else now_ns - 1
        # The index can go backwards, because during its first data copy a mirror reports only the progress of its metadata.
        if cluster in self._last_reports and index < self._last_reports[cluster].index:
            self._complete_s.pop(cluster, None)
        self._last_reports[cluster] = _LastReport(index, caught_up_ns, self._clock(), through, trouble[:_TROUBLE_CHARS_MAX])
        if complete:
            self._complete_s[cluster] = self._clock()
        position = next((stored for stored in positions.all_positions(self._txn) if stored.cluster == cluster), None)
        noted_s, changes = self._noted.get(cluster, (-NOTE_S, -1))
        is_due = position is None or (index > position.index and changes != self._changes and self._clock() - noted_s >= NOTE_S)
        if position is None or (position.source, position.node, position.holdings) != (source, node, held) or is_due:
            self._noted[cluster] = (self._clock(), self._changes if complete else -1)
            note = ops.NoteMirror(cluster, source, index, now_ns, node, *held)
            result = await self._writes.call(note, can_wait=position is not None)
            if result.errno:
                self._last_reports.pop(cluster, None)
                self._complete_s.pop(cluster, None)
                raise FsError(result.errno, result.detail)
            if position is None:
                _log.info("a mirror follows this cluster", mirror=cluster, source=source, index=index)
        return cluster not in self._lapsed

    async def forget(self, cluster: str) -> None:
        """Remove a mirror, and keep no more data for it. Raises ReplicationError."""
        await self._writes.call(ops.ForgetMirror(cluster))
        self._last_reports.pop(cluster, None)
        self._complete_s.pop(cluster, None)
        self._noted.pop(cluster, None)

    def progress(self) -> Iterator[MirrorProgress]:
        """Every mirror with its latest known position."""
        for position in positions.all_positions(self._txn):
            progress = _progress_from_state(position)._replace(lapsed=position.cluster in self._lapsed)
            if (last := self._last_reports.get(position.cluster)) is not None:
                silent_s = self._clock() - last.at_s
                progress = progress._replace(
                    index=last.index, caught_up_ns=last.caught_up_ns, silent_s=silent_s, through=last.through
                )
            yield progress

    def statuses(self) -> Iterator[changelog_pb2.KnownMirror]:
        """Yield the status of each mirror, for operators."""
        now_s = self._clock()
        for progress in self.progress():
            message = _to_message(self._txn, progress, self._last_record())
            if message.has_reported:
                message.trouble = message.trouble or self._last_reports[progress.cluster].trouble
            else:
                message.silent_ms = int((now_s - self._began_s) * 1000)
                if not message.announced:  # the mirror may have been down since its last logged report
                    message.lag_ms = max(message.lag_ms, (self._writes.now_ns - progress.caught_up_ns) // 1_000_000)
            if progress.cluster in self._complete_s:  # idle time before the first missing change does not count as lag
                message.lag_ms = min(message.lag_ms, int((now_s - self._complete_s[progress.cluster]) * 1000))
            message.lacks.update(_lacks(self._txn, progress))
            yield message

    def needed_ns(self) -> int | None:
        """Return the log timestamp up to which queued slices may be deleted, or None if no mirror limits deletion."""
        return min((progress.caught_up_ns for progress in self.progress() if not progress.lapsed), default=None)

    @property
    def lapsed(self) -> list[str]:
        """The mirrors whose retention has lapsed."""
        return sorted(self._lapsed)

    def update_lapsed(self) -> None:
        """Update the set of mirrors whose retention has lapsed. Call this regularly."""
        newest_ns, now_s = machine.last_time(self._txn), self._clock()
        late = {
            progress.cluster: progress for progress in self.progress() if newest_ns - progress.caught_up_ns > self._retention_ns
        }
        self._late_since = {cluster: self._late_since.get(cluster, now_s) for cluster in late}
        lapsed = {cluster for cluster, since_s in self._late_since.items() if now_s - since_s >= self._grace_s}
        for cluster in lapsed - self._lapsed:
            _log.warning(
                "a mirror was offline or behind for too long: deleted data is no longer kept for it",
                mirror=cluster,
                source=late[cluster].source,
                behind_s=(newest_ns - late[cluster].caught_up_ns) // 10**9,
            )
        for cluster in self._lapsed - lapsed:
            _log.info("deleted data is kept for the mirror again, or it was forgotten", mirror=cluster)
        self._lapsed = lapsed


def statuses_from_state(txn: ReadTxn, newest: int) -> Iterator[changelog_pb2.KnownMirror]:
    """Yield the status of each mirror from the state alone, on a node that is not the leader and so gets no reports.

    `newest` is the index of this node's newest changelog record.
    """
    return (_to_message(txn, _progress_from_state(position), newest) for position in positions.all_positions(txn))


def _progress_from_state(position: MirrorPosition) -> MirrorProgress:
    return MirrorProgress(
        position.cluster, position.source, position.index, position.now_ns - 1, None, False, holdings=position.holdings
    )


def _to_message(txn: ReadTxn, progress: MirrorProgress, newest: int) -> changelog_pb2.KnownMirror:
    behind, holdings = max(newest - progress.index, 0), progress.holdings
    return changelog_pb2.KnownMirror(
        cluster=progress.cluster,
        admins=progress.source,
        index=progress.index,
        behind=behind,
        lag_ms=max(machine.last_time(txn) - progress.caught_up_ns, 0) // 1_000_000 if behind else 0,
        silent_ms=int((progress.silent_s or 0) * 1000),
        has_reported=progress.silent_s is not None,
        through=progress.through,
        lapsed=progress.lapsed,
        site=holdings.site or progress.cluster,
        announced=holdings.announced,
        own_store=holdings.own_store,
        covers=() if holdings.in_part else holdings.covers,
        trouble=f"it {IN_PART}" if holdings.in_part else "",
    )


def _lacks(txn: ReadTxn, progress: MirrorProgress) -> Iterator[tuple[str, str]]:
    """Yield (volume name, description) for each volume whose copy at the mirror is incomplete, apart from normal lag."""
    covers, incomplete = set(progress.holdings.covers), set(progress.holdings.incomplete)
    arriving = {volume for volume, move in moves.all_moves(txn) if move.arrived_ns > progress.caught_up_ns} if covers else set()
    for volume in reads.volumes(txn) if covers else ():
        if not volume.is_live or not covers & {positions.ALL, volume.name}:
            continue
        if volume.id in arriving:
            yield volume.name, "has not copied this volume yet"
        elif incomplete & {positions.EVERY_VOLUME, volume.id}:
            yield volume.name, LACKS_BLOCKS
        elif sources.has_any(volume.settings_json):
            yield volume.name, "lacks the data that was imported in place"
