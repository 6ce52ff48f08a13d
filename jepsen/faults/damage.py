"""What a disk does to the files of a node that does not run: bits that change by themselves, writes that are there in part."""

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
_VALUE_MIN, _VALUE_MAX = 16, 1000  # a longer one is in pages of its own


class Unnoticed(ClusterError):
    """A node works with what is damaged."""


def flip(path: Path, offset: int) -> None:
    """One bit."""
    with path.open("r+b") as file:
        file.seek(offset)
        (byte,) = file.read(1)
        file.seek(offset)
        file.write(bytes([byte ^ _BIT]))


def flip_log(data: Path, rng: random.Random) -> Path:
    """In a record of the log that a later one proves to have been durable; its file. (What comes last cannot be told from a
    write that a crash has torn, and is cut off.) Raises NoEffect."""
    disk = RealDisk()
    identity = load_identity(disk, str(data))
    assert identity is not None
    places: list[tuple[int, Path, int]] = []
    durable = 0
    for segment in recover(disk, str(data / "wal"), identity.owner).segments:
        for offset, header in segment.records_after(disk, FIRST_RECORD):
            places.append((header.index, Path(segment.path), offset + header.size // 2))
            durable = max(durable, header.durable)
        segment.close(disk)
    proven = [(path, offset) for index, path, offset in places if index <= durable]
    if not proven:
        raise NoEffect(f"the log in {data} has {len(places)} entries, which is too few")
    path, offset = rng.choice(proven)
    flip(path, offset)
    return path


def tear_log(data: Path, rng: random.Random) -> int:
    """What the device had taken of a write of new entries when the power went, behind the last one: some of its sectors, and
    never the whole first entry, so that nobody was told of it. How many bytes; 0 when there is no log, or no room for it."""
    disk = RealDisk()
    identity = load_identity(disk, str(data))
    if identity is None:  # no node has worked there yet
        return 0
    segments = recover(disk, str(data / "wal"), identity.owner).segments
    last = segments[-1]
    path, start, available, before = Path(last.path), last.end, last.size - last.end, last.index_last
    entries = [
        LogEntry(before + 1 + at, last.term_last, rng.randbytes(rng.randint(1, 6000))) for at in range(rng.randint(1, 4))
    ]
    written, offsets = encode_batch(last.tag, entries, before)
    for segment in segments:
        segment.close(disk)
    if len(written) > available:
        return 0
    first_end = start + (offsets[1] if len(offsets) > 1 else len(written))
    sectors = range(start // _SECTOR, (start + len(written) - 1) // _SECTOR + 1)
    missing = {rng.choice([sector for sector in sectors if sector * _SECTOR < first_end])}
    missing.update(sector for sector in sectors if rng.random() < 0.5)
    landed = 0
    with path.open("r+b") as file:
        for sector in sectors:
            begin, end = max(sector * _SECTOR, start), min((sector + 1) * _SECTOR, start + len(written))
            if sector not in missing:
                file.seek(begin)
                landed += file.write(written[begin - start : end - start])
    return landed


def flip_state(data: Path, rng: random.Random) -> bytes:
    """In the value of a key, on a page that is as good as before; the key."""
    store = LmdbStore.open(data / "state", create=False, readonly=True)
    try:
        pairs = [(key, value) for key, value in store.scan(b"") if _VALUE_MIN <= len(value) <= _VALUE_MAX]
    finally:
        store.close()
    key, value = rng.choice(pairs)
    path = data / "state" / "data.mdb"
    content = path.read_bytes()
    at = content.find(key + value)
    if at < 0:
        raise NoEffect(f"the value of {key.hex()} is not in one piece in {path}")
    while at >= 0:  # pages that are free may have it too
        flip(path, at + len(key) + len(value) - 1)
        at = content.find(key + value, at + 1)
    os.sync()
    return key
