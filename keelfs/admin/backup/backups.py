"""Backups of volumes' metadata in their object stores: dumps, stored beside the objects that they refer to.

    _backups/<prefix>/<time>_<id>/<number>      the dump, in parts
    _backups/<prefix>/<time>_<id>/complete      written last: a description of the backup, as JSON

`prefix` is that of the volume's objects, and no volume can be called _backups. A backup without its last object is incomplete:
it is still being written, or was abandoned, and is removed after a day. Parts limit the memory use.
"""

from __future__ import annotations

import json
import re
import secrets
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

from google.protobuf.message import DecodeError

from keelfs.base.errors import ClientError
from keelfs.protos import dump_frames
from keelfs.protos.dump_frames import DumpDamaged
from keelfs.protos.dump_pb2 import End, Header

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from keelfs.objects.object_store import ObjectStore

FOLDER: Final = "_backups"
PART_BYTES: Final = 16 << 20
ABANDONED_S: Final = 86400.0
#: Today's and seven more, so that the oldest is at least a week old.
DAILY_MAX: Final = 8
_DAY_S: Final = 86400
_COMPLETE: Final = "complete"
_STAMP: Final = "%Y%m%dT%H%M%SZ"
_KEY: Final = re.compile(rf"{FOLDER}/([^/]+)/([0-9]{{8}}T[0-9]{{6}}Z_[0-9a-f]{{8}})/({_COMPLETE}|[0-9]+)")


@dataclass(frozen=True, slots=True)
class Backup:
    """A backup's description, known without reading the dump."""

    name: str  # <time>_<id>
    prefix: str
    volume: str
    index: int
    created_s: float
    files: int
    directories: int
    bytes: int
    parts: int
    size: int
    number: int = 0  # higher than those of the volume's earlier backups; their times may come from a wrong clock
    keeps_data: bool = False  # it was dumped from a snapshot, which exists as long as the backup

    @property
    def start(self) -> str:
        return f"{FOLDER}/{self.prefix}/{self.name}/"


def new_name(now_s: float) -> str:
    """A name that no other backup has."""
    return f"{datetime.fromtimestamp(now_s, UTC):{_STAMP}}_{secrets.token_hex(4)}"


def save(store: ObjectStore, prefix: str, pieces: Iterable[bytes], now_s: float, snapshot: str = "") -> Backup:
    """Store a dump that comes in pieces, and verify it on the way. `snapshot`: the `new_name` under which the dump's snapshot
    was created, if it has one. Raises ObjectStoreError, ClientError."""
    spool, number = _Spool(pieces), 1 + max([one.number for one in find(store, prefix)], default=0)
    name = snapshot or new_name(now_s)
    header, end, start, parts, size = Header(), End(), f"{FOLDER}/{prefix}/{name}/", 0, 0
    try:
        for frame in dump_frames.frames(spool.read):
            if frame.kind == dump_frames.HEADER:
                header = Header.FromString(frame.message)
            elif frame.kind == dump_frames.END:
                end = End.FromString(frame.message)
            if spool.taken >= PART_BYTES:
                size += _put(store, f"{start}{parts}", spool)
                parts += 1
    except (DumpDamaged, DecodeError) as error:
        raise ClientError(f"the server sent an incomplete or damaged dump: {error}") from error
    size += _put(store, f"{start}{parts}", spool)
    counts = end.files, end.directories, end.bytes, parts + 1, size
    made = Backup(name, prefix, header.volume, header.index, now_s, *counts, number, bool(snapshot))
    facts = asdict(made)
    if not snapshot:
        del facts["keeps_data"]  # release 0.2.0 ignores a backup with a field that it does not know
    store.put(f"{start}{_COMPLETE}", [json.dumps(facts).encode()])
    return made


def find(store: ObjectStore, prefix: str = "") -> list[Backup]:
    """Every complete backup in the store, or those of one volume; oldest first. Raises ObjectStoreError."""
    found = []
    for key in [info.key for info in store.list(f"{FOLDER}/{prefix}/" if prefix else f"{FOLDER}/")]:
        match = _KEY.fullmatch(key)
        if match is not None and match[3] == _COMPLETE:
            facts = _facts(bytes(store.get(key)))
            if facts is not None and (facts.prefix, facts.name) == (match[1], match[2]):
                found.append(facts)
    found.sort(key=lambda one: (one.number, one.created_s, one.name))
    last_s = {one.prefix: one.created_s for one in found}  # numbers compare only within a volume
    return sorted(found, key=lambda one: (last_s[one.prefix], one.prefix))


def names(store: ObjectStore, prefix: str) -> set[str]:
    """The complete backups of a volume, including those that this release cannot read. Raises ObjectStoreError."""
    matches = [_KEY.fullmatch(info.key) for info in store.list(f"{FOLDER}/{prefix}/")]
    return {match[2] for match in matches if match is not None and match[3] == _COMPLETE}


def _facts(raw: bytes) -> Backup | None:
    try:
        found: dict[str, Any] = json.loads(raw)
        return Backup(**found)
    except (ValueError, TypeError):
        return None  # from a newer release, or damaged: neither use nor delete it


def read(store: ObjectStore, backup: Backup) -> Iterator[bytes]:
    """The dump, part by part. Raises ObjectStoreError."""
    for number in range(backup.parts):
        yield bytes(store.get(f"{backup.start}{number}"))


def expired(backups: list[Backup], keep: int) -> list[Backup]:
    """All but `keep` of a volume's backups, which come oldest first. A third of those that stay, up to DAILY_MAX, are the first
    ones of the last days (UTC) that keep their data. The others are the newest."""
    firsts: dict[float, str] = {}
    for one in backups:
        if one.keeps_data:
            firsts.setdefault(one.created_s // _DAY_S, one.name)
    daily = [*reversed(firsts.values())][: min(keep // 3, DAILY_MAX)]
    others = [one for one in backups if one.name not in daily]
    return others[: max(len(backups) - keep, 0)]


def prune(store: ObjectStore, prefix: str, keep: int) -> list[Backup]:
    """Remove the `expired` backups of a volume, and abandoned ones; returns the expired ones. Raises ObjectStoreError."""
    old = expired(find(store, prefix), keep)
    for one in old:
        store.delete([f"{one.start}{_COMPLETE}"])  # first: this marks the backup as incomplete
        store.delete([f"{one.start}{number}" for number in range(one.parts)])
    infos = list(store.list(f"{FOLDER}/{prefix}/"))
    complete = {info.key.rpartition("/")[0] for info in infos if info.key.endswith(f"/{_COMPLETE}")}
    parts = [info for info in infos if info.key.rpartition("/")[0] not in complete and _KEY.fullmatch(info.key) is not None]
    now_s = max([info.modified_s for info in infos], default=0.0)  # by the store's own clock
    store.delete([info.key for info in parts if info.modified_s < now_s - ABANDONED_S])
    return old


def _put(store: ObjectStore, key: str, spool: _Spool) -> int:
    parts = spool.take()
    store.put(key, parts)
    return sum(map(len, parts))


class _Spool:
    """A stream that is read once. What was read is kept until `take`."""

    def __init__(self, pieces: Iterable[bytes]) -> None:
        self._pieces = iter(pieces)
        self._ahead = b""
        self._kept: list[bytes] = []
        self.taken = 0  # bytes that were read and are kept

    def read(self, count: int) -> bytes:
        """`count` bytes, fewer at the end."""
        parts, missing = [], count
        while missing:
            if not self._ahead:
                self._ahead = next(self._pieces, b"")
                if not self._ahead:
                    break
            parts.append(self._ahead[:missing])
            self._ahead = self._ahead[missing:]
            missing -= len(parts[-1])
        data = b"".join(parts)
        self._kept.append(data)
        self.taken += len(data)
        return data

    def take(self) -> list[bytes]:
        kept, self._kept, self.taken = self._kept, [], 0
        return kept


class PieceReader:
    """Presents pieces as a file that is read from start to end."""

    def __init__(self, pieces: Iterable[bytes]) -> None:
        self._spool = _Spool(pieces)

    def read(self, count: int) -> bytes:
        data = self._spool.read(count)
        self._spool.take()
        return data
