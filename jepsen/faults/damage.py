"""Corrupts the files of a stopped node with bit flips and torn writes."""

from __future__ import annotations

import os
import random
from pathlib import Path
from typing import Final

from jepsen.cluster import ClusterError
from jepsen.faults.fault import NoEffect
from keelfs.metaserver.store.lmdb_store import LmdbStore
from keelfs.raft.log.disk import RealDisk
from keelfs.raft.log.identity import load_identity
from keelfs.raft.log.record import LogEntry, encode_batch
from keelfs.raft.log.recovery import recover
from keelfs.raft.log.segment import FIRST_RECORD

_BIT: Final = 0x10
_SECTOR: Final = 512
_VALUE_MIN, _VALUE_MAX = 16, 1000  # LMDB may store longer values in overflow pages, apart from their keys


class Unnoticed(ClusterError):
    """A node failed to detect corruption."""


def flip(path: Path, offset: int) -> None:
    """Flip one bit of the byte at `offset`."""
    with path.open("r+b") as file:
        file.seek(offset)
        (byte,) = file.read(1)
        file.seek(offset)
        file.write(bytes([byte ^ _BIT]))


def flip_log(data: Path, rng: random.Random) -> Path:
    """Flip a bit in a log record that a later record proves durable, and return the file's path.

    Corruption at the tail of the log would be mistaken for a torn write and truncated. Raises NoEffect.
    """
    disk = RealDisk()
    identity = load_identity(disk, str(data))
    assert identity is not None
    records: list[tuple[int, Path, int]] = []
    durable = 0
    for segment in recover(disk, str(data / "wal"), identity.owner).segments:
        for offset, header in segment.records_after(disk, FIRST_RECORD):
            records.append((header.index, Path(segment.path), offset + header.size // 2))
            durable = max(durable, header.durable)
        segment.close(disk)
    proven = [(path, offset) for index, path, offset in records if index <= durable]
    if not proven:
        raise NoEffect(f"the log in {data} has {len(records)} entries, which is too few")
    path, offset = rng.choice(proven)
    flip(path, offset)
    return path


def tear_log(data: Path, rng: random.Random) -> int:
    """Append a torn write to the log, as a power loss may leave, and return the number of bytes written.

    Only some sectors of a new batch are written. Its first entry is always incomplete, so none of it can have been
    acknowledged. Returns 0 if there is no log, or no room for the batch.
    """
    disk = RealDisk()
    identity = load_identity(disk, str(data))
    if identity is None:  # no node has used this directory yet
        return 0
    segments = recover(disk, str(data / "wal"), identity.owner).segments
    last = segments[-1]
    path = Path(last.path)
    start = last.end
    available = last.size - last.end
    last_index = last.index_last
    entries = [
        LogEntry(last_index + 1 + number, last.term_last, rng.randbytes(rng.randint(1, 6000)))
        for number in range(rng.randint(1, 4))
    ]
    batch, offsets = encode_batch(last.tag, entries, last_index)
    for segment in segments:
        segment.close(disk)
    if len(batch) > available:
        return 0
    first_end = start + (offsets[1] if len(offsets) > 1 else len(batch))
    sectors = range(start // _SECTOR, (start + len(batch) - 1) // _SECTOR + 1)
    missing = {rng.choice([sector for sector in sectors if sector * _SECTOR < first_end])}
    missing.update(sector for sector in sectors if rng.random() < 0.5)
    written_bytes = 0
    with path.open("r+b") as file:
        for sector in sectors:
            begin, end = max(sector * _SECTOR, start), min((sector + 1) * _SECTOR, start + len(batch))
            if sector not in missing:
                file.seek(begin)
                written_bytes += file.write(batch[begin - start : end - start])
    return written_bytes


def flip_state(data: Path, rng: random.Random) -> bytes:
    """Flip a bit in a random LMDB value, leaving the page's structure intact. Return its key. Raises NoEffect."""
    store = LmdbStore.open(data / "state", create=False, readonly=True)
    try:
        pairs = [(key, value) for key, value in store.scan(b"") if _VALUE_MIN <= len(value) <= _VALUE_MAX]
    finally:
        store.close()
    key, value = rng.choice(pairs)
    path = data / "state" / "data.mdb"
    content = path.read_bytes()
    offset = content.find(key + value)
    if offset < 0:
        raise NoEffect(f"the value of {key.hex()} is not in one piece in {path}")
    while offset >= 0:  # free pages may hold stale copies, so flip every occurrence
        flip(path, offset + len(key) + len(value) - 1)
        offset = content.find(key + value, offset + 1)
    os.sync()
    return key
