"""Finds removed hard links in the changelog, because the trash keeps only a file's last name.

A link is treated like any other removed name: it can come back for as long as the trash keeps files. The state says which
directories have lost one (LOST_LINKS), so most restores read nothing here, and the others know what they cannot find out.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Container, Iterable
from typing import Final, NamedTuple

from keelfs.base.paced import paced
from keelfs.core.cluster import moves
from keelfs.core.context import journal_time
from keelfs.core.footprint import find
from keelfs.core.inode.inode_flags import LOST_LINKS
from keelfs.core.tree import trash
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.admin.trash.memory import Share
from keelfs.metaserver.changelog.block import Damaged
from keelfs.metaserver.changelog.log import Changelog, RecordBatch, place_in_entry
from keelfs.metaserver.changelog.parts import parts_of
from keelfs.metaserver.changelog.places import entries_of, search
from keelfs.metaserver.changelog.segments import Trimmed
from keelfs.metaserver.changelog.selection import Selection
from keelfs.protos import changelog_pb2

_HOUR_NS: Final = 3600 * 10**9


class RemovedLink(NamedTuple):
    directory: int
    name: bytes
    ino: int
    removed_ns: int
    remover: int | None


class RemovedLinks:
    """The removed links of a volume, for one restore at the steady time `now_ns` and the time of day `wall_ns`.

    `unknown` has the directories that may have lost further links, at a time that the changelog lacks.
    """

    def __init__(self, txn: ReadTxn, volume: int, log: Changelog | None, memory: Share, now_ns: int, wall_ns: int) -> None:
        self._txn = txn
        self._log = log
        self._memory = memory
        record, move = trash.of_volume(txn, volume), moves.find(txn, volume)
        # The trash expires by whole hours.
        self._expired_ns = now_ns - ((0 if record is None else 24 * record.days) + 1) * _HOUR_NS
        # Another Raft group has the changes before the volume's arrival.
        self._arrived = (move.arrived_ns, move.arrived_ns + wall_ns - now_ns) if move.moves else (0, 0)
        self.of_directory: dict[int, list[RemovedLink]] = defaultdict(list)
        self.of_file: dict[int, list[RemovedLink]] = defaultdict(list)
        self.unknown: set[int] = set()

    async def read(self, directories: Iterable[int]) -> None:
        """Find the links that these directories have lost. Raises FsError if there are too many."""
        inodes = (find(self._txn, ino) for ino in directories)
        births = {inode.ino: inode.btime_ns async for inode in paced(inodes) if inode is not None and inode.flags & LOST_LINKS}
        log, self.unknown = self._log, set(births)
        try:
            if not births or log is None or (piece := await log.read(max(log.first - 1, 0))) is None:
                return
            oldest = piece.decode().records[0]
            expired = await search(log, lambda record: record.now_ns >= self._expired_ns)
            await self._read(log, births, max(expired, await Selection(min(births.values())).start(log)))
        except Trimmed, Damaged, OSError:
            return
        begins_ns, begins_wall_ns = max(self._arrived, (oldest.now_ns, _time_of(oldest)))
        self.unknown = {ino for ino, born_ns in births.items() if born_ns < begins_wall_ns and self._expired_ns < begins_ns}

    async def _read(self, log: Changelog, directories: Container[int], after: int) -> None:
        last = log.last.index
        while after < last and (piece := await log.read(after)) is not None:
            records = await asyncio.to_thread(_with_links, piece)
            async for logged in paced(logged for record in records for logged in entries_of(record)):
                places = frozenset(logged.outcome.unlinked_at)
                async for part in paced(parts_of(logged, after) if places else ()):
                    if place_in_entry(part.item, part.step) in places and part.op.parent in directories:
                        self._memory.hold(part.op.name)
                        removed_ns = journal_time(part.at_ns, logged.entry.wall_ns)
                        link = RemovedLink(part.op.parent, part.op.name, part.number, removed_ns, part.uid)
                        self.of_directory[link.directory].append(link)
                        self.of_file[link.ino].append(link)
            after = piece.last.index


def _with_links(piece: RecordBatch) -> list[changelog_pb2.Record]:
    """Return the records that may have removed a link."""
    return [record for record in piece.decode().records if record.unlinked_at or record.mirrored]


def _time_of(record: changelog_pb2.Record) -> int:
    return max((logged.entry.wall_ns for logged in entries_of(record)), default=0)
