"""Records the directories in which an ending session may have lost changes, and ends such records (core/lost_changes.py).

Only unsettled claims mean a loss. Under a lease that is in the table, the leader has every change that has returned.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Final

from keelfs.base.log import get_logger
from keelfs.base.paced import paced
from keelfs.core import keys, lost_changes
from keelfs.core.cluster import formats, moves
from keelfs.core.entry import NoteLostChanges, Result, TrimLostChanges
from keelfs.core.errors import CorruptState
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.lease.table import LeaseTable
from keelfs.metaserver.replica.directory_paths import DirectoryPaths
from keelfs.metaserver.replica.writes import Writes
from keelfs.metaserver.session.sessions import LiveSession
from keelfs.raft.errors import ReplicationError

TRIM_INTERVAL_S: Final = 1.0
#: How many directories of a record the log and the status name.
NAMED_MAX: Final = 8
PATH_ENTRIES_MAX: Final = 10_000  # directory entries that may be read to find their names

_log = get_logger(__name__)


class Losses:
    """Keeps the records of lost changes up to date during one leadership."""

    def __init__(self, txn: ReadTxn, table: LeaseTable, writes: Writes) -> None:
        self._txn = txn
        self._table = table
        self._writes = writes

    async def before_close(self, session: LiveSession) -> None:
        """Record what a session loses by its end. Raises ReplicationError, in which case the session must stay open.

        The record precedes the end in the log. After a failover between the two, the session still has its claims, and the
        next leader either repeats this or receives its journal.
        """
        claimed: set[int] = set()
        lost: list[int] = []
        # A mount that is evicted may still be writing back, and so get further claims during the first round. It must not be
        # able to put off its end, and its later directories are below those that are recorded.
        for _ in range(2):
            added = sorted(set(self._table.claims.of_session(session.id)) - claimed)
            claimed.update(added)
            lost += (existing := [ino async for ino in paced(added) if not self._is_gone(session.volume, ino)])
            await self._record(session, existing)
        if lost and self._table.claims.of_session(session.id):
            await self._announce(session, lost)
        # Once the session has ended, nothing shows any more that it has written back.
        if self._table.is_up_to_date(session.id):
            with contextlib.suppress(CorruptState):  # damage must not keep a session from ending
                await self._trim(TrimLostChanges(session.volume, session.id, whole=True))

    def _is_gone(self, volume: int, ino: int) -> bool:
        try:
            return lost_changes.is_gone(self._txn, volume, ino)
        except CorruptState:
            return False

    async def _record(self, session: LiveSession, directories: Sequence[int]) -> None:
        if not directories or formats.of_state(self._txn) < NoteLostChanges.declared.since:
            return
        for start in range(0, len(directories), lost_changes.STEP):
            step = tuple(directories[start : start + lost_changes.STEP])
            result = await self._writes.call(NoteLostChanges(session.volume, session.id, session.client, step))
            if result.errno:
                _log.error("lost changes could not be recorded", session=session.id, errno=result.errno, detail=result.detail)
                return

    async def _announce(self, session: LiveSession, lost: Sequence[int]) -> None:
        paths = dict.fromkeys(lost[:NAMED_MAX], b"")
        with contextlib.suppress(CorruptState):
            paths = await DirectoryPaths(self._txn, entries_max=PATH_ENTRIES_MAX).of(paths)
        _log.warning(
            "a mount's session ends before it has written back, so these directories may lack its last changes; check them",
            session=session.id,
            client=session.client,
            volume=session.volume,
            directories=[path.decode(errors="backslashreplace") or f"inode {ino}" for ino, path in paths.items()],
            count=len(lost),
        )

    async def run(self) -> None:
        """Call `trim` regularly, until cancelled."""
        while True:
            await asyncio.sleep(TRIM_INTERVAL_S)
            with contextlib.suppress(ReplicationError):  # the next round tries again
                await self.trim()

    async def trim(self) -> None:
        """Delete the records that have ended, and the reports that cover no record any more. Raises ReplicationError."""
        for volume in sorted({*self._volumes_with(keys.LOST_SESSION), *self._volumes_with(keys.LOST_REPORT)}):
            with contextlib.suppress(CorruptState):  # fsck reports damage
                if not moves.may_change(self._txn, volume):
                    continue
                async for record in paced(lost_changes.records(self._txn, volume)):
                    await self._trim(TrimLostChanges(volume, record.session, self._table.is_up_to_date(record.session)))
                await self._trim(TrimLostChanges(volume, 0, whole=False))

    async def dismiss(self, volume: int, session: int, by: str) -> Result:
        """End a record for the administrator `by`, and return the result of the last step. Raises ReplicationError."""
        result = Result()
        while not result.errno and lost_changes.find(self._txn, volume, session) is not None:
            result = await self._writes.call(TrimLostChanges(volume, session, whole=True), by=by)
        return result

    def _volumes_with(self, prefix: bytes) -> list[int]:
        volumes, after = [], b""
        while (pair := next(self._txn.scan(prefix, after), None)) is not None:
            volumes.append(keys.short_at(pair[0], 1))
            after = max(pair[0], pair[0][:5] + b"\xff" * 8)
        return volumes

    async def _trim(self, op: TrimLostChanges) -> None:
        while lost_changes.obsolete_keys(self._txn, op, self._writes.now_ns):
            # Between two steps, the session may have become late again, and may be about to add to its record.
            if (op.whole and not self._table.is_up_to_date(op.session)) or not (await self._writes.call(op)).count:
                return
