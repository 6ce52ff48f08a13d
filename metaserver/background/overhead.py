"""Finds the volumes that store several times their live data, and the directory that the old data came from.

Counters show how much the trash and the snapshots keep. Only if that is a lot does the survey read a bounded sample of both.
The sample also corrects the snapshots' counters, in which a chunk counts in full even if only one byte has changed.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

from keelfs.base.log import get_logger
from keelfs.base.paced import paced
from keelfs.core import codec, keys, reads
from keelfs.core.data import extents, slices
from keelfs.core.errors import DETERMINISTIC
from keelfs.core.footprint import find
from keelfs.core.inode.inode_flags import TRASHED
from keelfs.core.model import ZEROS, Volume
from keelfs.core.paging import Paged
from keelfs.core.snapshots import catalog, history
from keelfs.core.space import budgets
from keelfs.core.tree import trash
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.activity.directories import account
from keelfs.metaserver.activity.usage import usage_of
from keelfs.metaserver.replica.directory_paths import DirectoryPaths
from keelfs.protos.admin_pb2 import Overhead

_log = get_logger(__name__)

INTERVAL_S: Final = 10.0
_PAUSE_FACTOR: Final = 200  # the pause, as a multiple of the last survey's duration
#: A volume is reported if it stores this many times its live data, and has at least OLD_BYTES_MIN of old data.
RATIO: Final = 3
OLD_BYTES_MIN: Final = 16 << 20
#: How many records are sampled from a volume's trash, and how many from its snapshots. At most a quarter come from one hourly
#: directory of the trash, or from one snapshot.
SAMPLE_MAX: Final = 8000
#: The largest factor by which a directory's sampled bytes are extrapolated. If a larger factor is needed, the sample has missed
#: the large files, and could blame the wrong directory.
_SCALE_MAX: Final = 1000
_LEVELS_MAX: Final = 32


class _Record(NamedTuple):
    """A trash entry or a saved extent. `counted` is its size in the counters, and `stored` the bytes it adds to the store."""

    directory: int = 0
    counted: int = 0
    stored: int = 0


class OverheadSurvey:
    """Surveys the old data of all volumes during one leadership. `overheads` is the last result, the largest first."""

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        self.overheads: Sequence[Overhead] = ()

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            began_s = loop.time()
            await self.run_once()
            await asyncio.sleep(max(INTERVAL_S, _PAUSE_FACTOR * (loop.time() - began_s)))

    async def run_once(self) -> None:
        """Survey all volumes."""
        overheads = []
        async for volume in paced(list(reads.volumes(self._txn))):
            try:
                if volume.is_live and (overhead := await _VolumeSurvey(self._txn, volume).estimate()) is not None:
                    overheads.append(overhead)
            except DETERMINISTIC as damage:  # if this were fatal, it would stop every leader in turn
                _log.warning("cannot estimate a volume's old data; run `keelfs fsck`", volume=volume.name, damage=repr(damage))
        self.overheads = sorted(overheads, key=lambda overhead: -overhead.trash_bytes - overhead.snapshot_bytes)


class _VolumeSurvey:
    """A single survey of one volume, which may change while it runs."""

    def __init__(self, txn: ReadTxn, volume: Volume) -> None:
        self._txn = txn
        self._scan = Paged(txn).scan
        self._volume = volume
        self._old_bytes: Counter[int] = Counter()  # by the directory that they were in

    async def estimate(self) -> Overhead | None:
        """Estimate the volume's old data. None if there is little."""
        txn, volume = self._txn, self._volume
        if (usage := usage_of(txn, volume)) is None:
            return None
        limit = max((RATIO - 1) * usage.used.bytes, OLD_BYTES_MIN)
        trash_bytes = budgets.of_account(txn, keys.ledger(volume.id)).kept.bytes
        spaces = paced(self._scan(keys.snapshot_space(volume.id, 0)[:-8]))
        snapshots = Counter({int.from_bytes(key[-8:]): catalog.decode_space(value).bytes async for key, value in spaces})
        if trash_bytes + snapshots.total() < limit:
            return None
        snapshot_bytes = await self._sample(snapshots, self._saved_extents, snapshots.total())
        if trash_bytes + snapshot_bytes < limit:
            return None
        await self._sample(Counter({hour: size async for hour, size in self._hours()}), self._trash_entries, trash_bytes)
        overhead = Overhead(volume=volume.name, live_bytes=usage.used.bytes)
        overhead.trash_bytes, overhead.snapshot_bytes = trash_bytes, snapshot_bytes
        await self._name_directory(overhead)
        return overhead

    async def _sample(self, parts: Counter[int], records: Callable[[int], Iterator[_Record]], total: int) -> int:
        """Sample the largest `parts`, which are snapshots or hourly directories of the trash.

        Adds their data to `_old_bytes`, and returns an estimate of how many of the `total` counted bytes are really stored.
        """
        sample = (record for part, _ in (+parts).most_common(SAMPLE_MAX) for record in islice(records(part), SAMPLE_MAX // 4))
        counted, stored = 0, Counter[int]()
        async for record in paced(islice(sample, SAMPLE_MAX)):
            counted += record.counted
            stored[record.directory] += record.stored
        if not counted:
            return 0
        self._old_bytes.update({ino: size * min(total, counted * _SCALE_MAX) // counted for ino, size in stored.items()})
        return stored.total() * total // counted

    async def _hours(self) -> AsyncIterator[tuple[int, int]]:
        """Yield the inode and the size of each hourly directory of the trash."""
        if (top := trash.of_volume(self._txn, self._volume.id)) is not None:
            async for _, entry in paced(islice(self._scan(keys.listings(top.ino)), SAMPLE_MAX)):
                hour = codec.entry_ino(entry)
                if (usage := account(self._txn, hour)) is not None:
                    yield hour, usage.bytes

    def _trash_entries(self, hour: int) -> Iterator[_Record]:
        for _, owner in self._scan(keys.listings(hour)):
            yield _Record()  # so that empty directories count against the sample size too
            for _, entry in self._scan(keys.listings(codec.entry_ino(owner))):
                ino, _, label = codec.decode_listing(entry)
                size = removal.weight.bytes if (removal := budgets.find(self._txn, ino)) else 0
                yield _Record(trash.origin_of(label, None)[0], size, size)

    def _saved_extents(self, snapshot: int) -> Iterator[_Record]:
        txn = self._txn
        yield _Record()
        for change_key, _ in self._scan(keys.changed(snapshot, keys.CHUNK)):
            key = change_key.removeprefix(keys.changes(snapshot))
            saved = history.version_for(txn, key, snapshot)
            if saved is None or saved[1].volume != self._volume.id or not saved[1].value:
                yield _Record()
                continue
            directory = self._saved_parent(keys.number_at(key), snapshot)
            live = {stored.slice for stored in extents.slices(txn.get(key) or extents.EMPTY)}
            with_data = [extent for extent in extents.decode(saved[1].value) if extent.slice != ZEROS]
            # Combine the live extents into one record, or a few log files with thousands of extents would fill the sample.
            yield _Record(directory, sum(extent.length for extent in with_data if extent.slice in live))
            for extent in with_data:
                if extent.slice not in live:
                    # Split a shared slice's size evenly among the snapshot versions, clones or packed files that refer to it.
                    share = extent.size // (1 + slices.further_owners(txn, extent.slice))
                    yield _Record(directory, extent.length, min(extent.length, share))

    def _saved_parent(self, ino: int, snapshot: int = 1) -> int:
        """Find an inode's directory in a snapshot, by default in the oldest that has saved it. 0 if unknown."""
        saved = history.version_for(self._txn, keys.inode(ino), snapshot)
        return codec.inode_parent(saved[1].value) if saved and saved[1].value else 0

    async def _name_directory(self, overhead: Overhead) -> None:
        """Add the deepest live directory from which at least a third of the old data came."""
        below: Counter[tuple[int, int]] = Counter()  # by depth and directory
        async for ino, size in paced(self._old_bytes.items()):
            below.update(dict.fromkeys(enumerate(self._live_ancestors(ino)), size))
        old_bytes = overhead.trash_bytes + overhead.snapshot_bytes
        if large := [(depth, size, ino) for (depth, ino), size in below.items() if 3 * size >= old_bytes]:
            _, overhead.directory_bytes, ino = max(large)
            overhead.directory = ino
            overhead.path = (await DirectoryPaths(self._txn, entries_max=SAMPLE_MAX).of([ino]))[ino]

    def _live_ancestors(self, ino: int) -> list[int]:
        """Return the live directories from the root down to `ino`, or an empty list if they are unknown.

        If `ino` was removed, the list ends at its nearest former ancestor that still exists.
        """
        txn, chain = self._txn, list[int]()
        for _ in range(_LEVELS_MAX):
            if ino in (0, self._volume.root):
                return [ino, *reversed(chain)] if ino else []
            inode = find(txn, ino)
            if inode is None or not inode.parent:
                chain, ino = [], self._saved_parent(ino)
            elif inode.flags & TRASHED and (removal := budgets.find(txn, ino)) is not None:
                chain, ino = [], trash.origin_of(trash.label_at(txn, inode, removal), None)[0]
            else:
                chain.append(ino)
                ino = inode.parent
        return []
