"""The usage of each volume over time, as this node has sampled it. Older samples are further apart.

The file `usage-history` in the data directory is a sequence of blocks, one for each volume, little-endian:

    "KUH1"   crc32 u32 (of the rest)   volume u64   created_ns i64   count u32   count x (time_s i64, bytes u64, inodes u64)

A damaged block loses only the history of its volume. If the file cannot be written, only the newest samples are lost.
"""

from __future__ import annotations

import asyncio
import contextlib
import struct
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from keelfs.base.log import get_logger
from keelfs.base.paced import paced
from keelfs.base.tasks import BackgroundTasks
from keelfs.core import reads
from keelfs.core.model import StateSettings, Volume
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.activity.usage import usage_of
from keelfs.metaserver.node_time import NodeTime
from keelfs.raft.log import atomic_file
from keelfs.raft.log.disk import RealDisk

_log = get_logger(__name__)

FILE_NAME: Final = "usage-history"
INTERVAL_S: Final = 10.0
SHOWN_MAX: Final = 300
SAMPLES_MAX: Final = 900  # a volume's history is thinned to about 700 samples when it reaches this many
#: The forecast uses the growth over this time.
TREND_S: Final = 86400

_DAY_S: Final = 86400
#: Pairs of (age, step) in seconds: up to each age, one sample is kept per step.
_STEPS: Final = ((900, 10), (3 * 3600, 120), (2 * _DAY_S, 900), (31 * _DAY_S, 6 * 3600), (400 * _DAY_S, 2 * _DAY_S))
_VOLUMES_PER_INTERVAL: Final = 2000  # with more volumes than this, samples are taken less often than every INTERVAL_S
_SAVE_S: Final = 60.0
_SAVE_BYTES_PER_S: Final = 20_000  # limits the average write rate, so a larger file is saved less often
_FILE_BYTES_MAX: Final = 1 << 30
_MAGIC: Final = b"KUH1"
_CHECK: Final = struct.Struct("<4sI")
_HEAD: Final = struct.Struct("<QqI")
_SAMPLE: Final = struct.Struct("<qQQ")

_Key = tuple[int, int]  # a volume's number and creation time: a restored cluster may use a number again


class UsageSample(NamedTuple):
    time_s: int
    bytes: int
    inodes: int


def unpacked(packed: bytes) -> list[UsageSample]:
    return list(map(UsageSample._make, _SAMPLE.iter_unpack(packed)))


def with_sample(packed: bytes, new: UsageSample) -> bytes:
    """Return the packed samples with `new` appended. A run of equal samples is reduced to its first and last."""
    last = unpacked(packed[-2 * _SAMPLE.size :])
    # Drop the samples that are not older than the new one. They are from the same second, or from before a restart that set the
    # steady time back.
    if last and last[-1].time_s >= new.time_s:
        packed = b"".join([_SAMPLE.pack(*sample) for sample in unpacked(packed) if sample.time_s < new.time_s])
    elif len(last) == 2 and last[0][1:] == last[1][1:] == new[1:]:
        packed = packed[: -_SAMPLE.size]
    if len(packed) >= SAMPLES_MAX * _SAMPLE.size:
        packed = b"".join([_SAMPLE.pack(*sample) for sample in _thinned(unpacked(packed), new.time_s)])
    return packed + _SAMPLE.pack(*new)


def _thinned(samples: Sequence[UsageSample], now_s: int) -> list[UsageSample]:
    by_step: dict[tuple[int, int], UsageSample] = {}
    for sample in samples:
        if step_s := next((step_s for age_s, step_s in _STEPS if now_s - sample.time_s <= age_s), 0):
            by_step.setdefault((step_s, sample.time_s // step_s), sample)
    return list(by_step.values())


def since(samples: Sequence[UsageSample], start_s: int) -> list[UsageSample]:
    """Return at most SHOWN_MAX samples from `start_s` on, always including the newest.

    The last sample before `start_s` supplies the usage at the start.
    """
    before = [sample for sample in samples if sample.time_s < start_s]
    recent = [sample for sample in samples if sample.time_s >= start_s]
    if before and recent and recent[0].time_s > start_s:
        recent.insert(0, before[-1]._replace(time_s=start_s))
    if len(recent) <= SHOWN_MAX:
        return recent
    first_s, span_s = recent[0].time_s, max(recent[-1].time_s - recent[0].time_s, 1)
    last_per_bucket = {(sample.time_s - first_s) * (SHOWN_MAX - 2) // span_s: sample for sample in recent[1:]}
    return [recent[0], *last_per_bucket.values()]


def full_in_s(samples: Sequence[UsageSample], settings: StateSettings) -> float | None:
    """Return the seconds until bytes or inodes reach the capacity, or None if they never will.

    The forecast uses the rate between the first and the last sample.
    """
    if not samples:
        return None
    first, last = samples[0], samples[-1]
    times = [
        max(capacity - used, 0) * (last.time_s - first.time_s) / max(used - before, 1)
        for capacity, before, used in (
            (settings.capacity_bytes, first.bytes, last.bytes),
            (settings.inodes_max, first.inodes, last.inodes),
        )
        if capacity and (used > before or used >= capacity)
    ]
    return min(times, default=None)


def _block(key: _Key, packed: bytes) -> bytes:
    body = _HEAD.pack(*key, len(packed) // _SAMPLE.size) + packed
    return _CHECK.pack(_MAGIC, zlib.crc32(body)) + body


def _valid_blocks(data: bytes) -> Iterator[tuple[_Key, bytes]]:
    offset = data.find(_MAGIC)
    while 0 <= offset <= len(data) - _CHECK.size - _HEAD.size:
        body = offset + _CHECK.size
        volume, created_ns, count = _HEAD.unpack_from(data, body)
        end = body + _HEAD.size + count * _SAMPLE.size
        is_valid = (
            count <= SAMPLES_MAX and end <= len(data) and zlib.crc32(data[body:end]) == _CHECK.unpack_from(data, offset)[1]
        )
        if is_valid:
            yield (volume, created_ns), data[body + _HEAD.size : end]
        offset = data.find(_MAGIC, end if is_valid else offset + 1)


class UsageHistory:
    """Usage samples in steady time. Call `load`, run `run` as a task, and call `save` after it has ended."""

    def __init__(self, txn: ReadTxn, directory: Path, time: NodeTime) -> None:
        self._txn = txn
        self._directory = directory
        self._time = time
        self._packed: dict[_Key, bytes] = {}
        self._saving = BackgroundTasks()
        self._save_fails = False

    def load(self) -> None:
        try:
            data = atomic_file.load(RealDisk(), str(self._directory), FILE_NAME, self._size())
        except OSError as error:
            _log.warning("the usage history cannot be read; it starts again", reason=str(error))
        else:
            self._packed = dict(_valid_blocks(data or b""))

    def _size(self) -> int:
        path = self._directory / FILE_NAME
        return min(path.stat().st_size, _FILE_BYTES_MAX) if path.exists() else 0

    async def run(self) -> None:
        waited_s = 0.0
        while True:
            volumes = list(reads.volumes(self._txn))
            async for volume in paced(volumes):
                self._take_sample(volume)
            for key in self._packed.keys() - {(volume.id, volume.created_ns) for volume in volumes}:
                del self._packed[key]
            if waited_s >= max(_SAVE_S, sum(map(len, self._packed.values())) / _SAVE_BYTES_PER_S):
                waited_s = 0.0
                await self.save()
            rest_s = INTERVAL_S * max(len(volumes) / _VOLUMES_PER_INTERVAL, 1)
            await asyncio.sleep(rest_s)
            waited_s += rest_s

    def _take_sample(self, volume: Volume) -> bytes:
        key = (volume.id, volume.created_ns)
        if (usage := usage_of(self._txn, volume)) is not None:
            new = UsageSample(self._time.steady_ns() // 10**9, *usage.used)
            self._packed[key] = with_sample(self._packed.get(key, b""), new)
        return self._packed.get(key, b"")

    def samples(self, volume: Volume) -> list[UsageSample]:
        """The volume's usage samples with times of day, oldest first. The last one is taken now."""
        shift_s = self._time.shift_s()
        return [sample._replace(time_s=sample.time_s + shift_s) for sample in unpacked(self._take_sample(volume))]

    async def save(self) -> None:
        await self._saving.wait()  # the write of an earlier, cancelled call may still be running
        if self._packed:
            await asyncio.shield(self._saving.start(asyncio.to_thread(self._write, dict(self._packed))))

    def _write(self, packed: dict[_Key, bytes]) -> None:
        try:
            atomic_file.replace(
                RealDisk(), str(self._directory), FILE_NAME, b"".join(map(_block, packed, packed.values(), strict=True))
            )
            self._save_fails = False
        except OSError as error:
            with contextlib.suppress(OSError):  # free the space, which the Raft log may need
                (self._directory / (FILE_NAME + atomic_file.DRAFT_SUFFIX)).unlink()
            if not self._save_fails:
                _log.warning("the usage history cannot be saved; it stays in memory", reason=str(error))
            self._save_fails = True
