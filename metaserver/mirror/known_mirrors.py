"""The mirrors of this cluster, as its leader knows them: how far each has come, and which deleted data must be kept for it.

Each mirror reports once a second up to which index it has everything. The reports are kept in memory. They are written to the
state (core/claims.py) when a mirror is new, and otherwise every NOTE_S if anything else was logged meanwhile. So a mirror adds
almost nothing to the log. A new leader's knowledge may be that much older, so it keeps slightly more data.

Objects that the slowest mirror may still need are not handed out for deletion. When a mirror is further behind than the
retention, silent or not, its claim lapses, until it has caught up. No claim lapses in the first moments of a leadership, so
that mirrors can report after the source itself was away.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from keelfs.base.log import get_logger
from keelfs.core import entry as ops
from keelfs.core import machine
from keelfs.core.cluster import claims
from keelfs.core.entry import Item, Result
from keelfs.core.errors import FsError
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.replica.writes import Writes

_log = get_logger(__name__)

NOTE_S: Final = 10.0
GRACE_S: Final = 60.0


class _Heard(NamedTuple):
    """The last report of a mirror. `has_ns`: it no longer needs objects queued for deletion up to then."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    has_ns: int
    at_s: float
    through: str


class MirrorProgress(NamedTuple):
    """A mirror. `silent_s`: seconds since its last report; None: no report in this leadership. `through`: the address of the
    mirror from which it gets its records; empty if it gets them from here or has not reported yet."""

    cluster: str
    source: str
    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    has_ns: int
    silent_s: float | None
    lapsed: bool
    through: str = ""


class Mirrors:
    """All mirrors of this cluster. `last_record`: the index of this cluster's newest record. `clock` returns monotonic
    seconds."""

    def __init__(
        self,
        txn: ReadTxn,
        writes: Writes,
        clock: Callable[[], float],
        last_record: Callable[[], int],
        *,
        retention_s: float,
    ) -> None:
        self._txn = txn
        self._writes = writes
        self._clock = clock
        self._last_record = last_record
        self._retention_ns = int(retention_s * 1e9)
        self._grace_s = min(GRACE_S, retention_s)
        self._heard: dict[str, _Heard] = {}
        self._changes = 0  # entries of this leadership other than notes
        self._noted: dict[str, tuple[float, int]] = {}  # when, and after how many changes; -1: it lacked some
        self._late_since: dict[str, float] = {}
        self._lapsed: set[str] = set()
        self.granting: Final = asyncio.Lock()  # a node that is being removed must not get its grant back (node_grants.py)

    def observe(self, items: Sequence[Item], results: Sequence[Result]) -> None:
        """Count the entries that a mirror could lack."""
        self._changes += any(type(item.op) is not ops.NoteMirror for item in items)

    async def report(self, cluster: str, source: str, index: int, now_ns: int, *, through: str = "", node: str = "") -> bool:
        """Handle a mirror's report that it has everything up to `index`, which has the timestamp `now_ns`. Returns whether its
        claim counts. Raises ReplicationError, FsError."""
        claims.check(cluster, source, node)
        complete = index >= self._last_record()
        # Several entries may have the same timestamp, and the mirror may have only the first of them.
        has_ns = machine.last_time(self._txn) if complete else now_ns - 1
        self._heard[cluster] = _Heard(index, has_ns, self._clock(), through)
        claim = next((one for one in claims.all_claims(self._txn) if one.cluster == cluster), None)
        at_s, changes = self._noted.get(cluster, (-NOTE_S, -1))
        due = index > claim.index and changes != self._changes and self._clock() - at_s >= NOTE_S if claim is not None else True
        if claim is None or (claim.source, claim.node) != (source, node) or due:
            self._noted[cluster] = (self._clock(), self._changes if complete else -1)
            result = await self._writes.call(ops.NoteMirror(cluster, source, index, now_ns, node), can_wait=claim is not None)
            if result.errno:
                self._heard.pop(cluster, None)
                raise FsError(result.errno, result.detail)
            if claim is None:
                _log.info("a mirror follows this cluster", mirror=cluster, source=source, index=index)
        return cluster not in self._lapsed

    async def forget(self, cluster: str) -> None:
        """Remove a mirror, and keep no more data for it. Raises ReplicationError."""
        await self._writes.call(ops.ForgetMirror(cluster))
        self._heard.pop(cluster, None)
        self._noted.pop(cluster, None)

    def progress(self) -> Iterator[MirrorProgress]:
        """Every mirror with its latest known position."""
        for claim in claims.all_claims(self._txn):
            heard = self._heard.get(claim.cluster)
            lapsed = claim.cluster in self._lapsed
            if heard is None:
                yield MirrorProgress(claim.cluster, claim.source, claim.index, claim.now_ns - 1, None, lapsed)
            else:
                silent_s = self._clock() - heard.at_s
                yield MirrorProgress(claim.cluster, claim.source, heard.index, heard.has_ns, silent_s, lapsed, heard.through)

    def needed_ns(self) -> int | None:
        """The latest log timestamp up to which slices queued for deletion may be deleted; None: no limit."""
        return min((one.has_ns for one in self.progress() if not one.lapsed), default=None)

    @property
    def lapsed(self) -> list[str]:
        """The mirrors whose claims have lapsed."""
        return sorted(self._lapsed)

    def look(self) -> None:
        """Update which claims have lapsed."""
        newest_ns, now_s = machine.last_time(self._txn), self._clock()
        late = {one.cluster: one for one in self.progress() if newest_ns - one.has_ns > self._retention_ns}
        self._late_since = {cluster: self._late_since.get(cluster, now_s) for cluster in late}
        lapsed = {cluster for cluster, since_s in self._late_since.items() if now_s - since_s >= self._grace_s}
        for cluster in lapsed - self._lapsed:
            _log.warning(
                "a mirror was offline or behind for too long: deleted data is no longer kept for it",
                mirror=cluster,
                source=late[cluster].source,
                behind_s=(newest_ns - late[cluster].has_ns) // 10**9,
            )
        for cluster in self._lapsed - lapsed:
            _log.info("deleted data is kept for the mirror again, or it was forgotten", mirror=cluster)
        self._lapsed = lapsed
