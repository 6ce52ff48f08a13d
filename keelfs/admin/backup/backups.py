"""Backups of volumes' metadata, stored beside the objects that they refer to.

    _backups/<prefix>/<time>_<id>/<number>      the records of a backup that has a snapshot, or else a dump, in parts
    _backups/<prefix>/<time>_<id>/complete      written last: a description of the backup, as JSON
    _backups/<prefix>/<time>_<id>/unfinished    until then, for a full backup: the same, as of its last part

`prefix` is that of the volume's objects, and no volume can be called _backups. Parts limit the memory use.

A *full* backup has all records, an *increment* those that have changed since the backup before. A backup's *chain* lists the
*links* that a restore needs: a full backup, and the increments up to its own. Removing a backup removes `complete`. Its parts
stay while a chain lists them. Other parts without `complete` are being written, and are removed after a day without a new one.

The next backup continues an interrupted full one: its link has the missing records, and then the changes since. Each attempt
writes parts under its own name, so an earlier one that is still running cannot damage it.
"""

from __future__ import annotations

import json
import re
import secrets
import zlib
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from google.protobuf.message import DecodeError

from keelfs.base.chance import CHANCE
from keelfs.base.errors import ClientError
from keelfs.objects.object_store import ObjectMissing
from keelfs.protos import dump_frames
from keelfs.protos.dump_frames import DumpDamaged
from keelfs.protos.dump_pb2 import End, Header, Records

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from keelfs.objects.object_store import ObjectStore

FOLDER: Final = "_backups"
PART_BYTES: Final = 16 << 20
ABANDONED_S: Final = 86400.0
#: Today's and seven more, so that the oldest is at least a week old.
DAILY_MAX: Final = 8
#: Bounds the requests of a restore, and the size of a description.
CHAIN_MAX: Final = 200
#: Before each increment, this many parts of its chain are read and verified.
_SAMPLE: Final = 8
#: Limits of a description. Every client that has the store's keys can write one.
_DESCRIPTION_BYTES_MAX: Final = 4 << 20
_PARTS_MAX: Final = 1 << 20
_TIME_MAX_S: Final = 1 << 37
_DAY_S: Final = 86400
_COMPLETE: Final = "complete"
_UNFINISHED: Final = "unfinished"
_DESCRIPTIONS: Final = (_COMPLETE, _UNFINISHED)
_STAMP: Final = "%Y%m%dT%H%M%SZ"
_NAME: Final = "[0-9]{8}T[0-9]{6}Z_[0-9a-f]{8}"
_KEY: Final = re.compile(rf"{FOLDER}/([^/]+)/({_NAME})/({_COMPLETE}|{_UNFINISHED}|[0-9]+)")


class Link(NamedTuple):
    """The records of one backup. `size`: in bytes. `checksums`: the CRC-32 of each part."""

    name: str
    size: int
    checksums: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Backup:
    """A backup's description, known without reading its parts."""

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
    base: str = ""  # the backup of which it is an increment
    chain: tuple[Link, ...] = ()  # empty for a dump
    interruptions: int = 0  # so many links at the start of the chain have no END frame
    position: str = ""  # of an unfinished backup: where it resumes, in hexadecimal
    adopted: tuple[str, ...] = ()  # the prefixes of the lost volumes whose objects its volume has adopted

    @property
    def start(self) -> str:
        return f"{FOLDER}/{self.prefix}/{self.name}/"


def new_name(now_s: float) -> str:
    """A name that no other backup has."""
    return f"{datetime.fromtimestamp(now_s, UTC):{_STAMP}}_{secrets.token_hex(4)}"


def save(
    store: ObjectStore, prefix: str, pieces: Iterable[bytes], now_s: float, snapshot: str = "", previous: Backup | None = None
) -> Backup:
    """Store a dump that comes in pieces, and verify it on the way. With `snapshot`, the `new_name` under which the backup's
    snapshot was created, the pieces hold records. They may be an increment of `previous`, or finish it.
    Raises ObjectStoreError, ClientError."""
    spool, number = _Spool(pieces), 1 + max([one.number for one in find(store, prefix)], default=0)
    link = Link(snapshot or new_name(now_s), 0, ())
    try:
        frames = dump_frames.frames(spool.read, dump_frames.OF_RECORDS if snapshot else dump_frames.VERSION)
        header = Header.FromString(next(frames).message)
        previous = previous if header.base else None
        if previous is not None and header.position.hex() != previous.position:
            advice = f"delete {previous.start}{_UNFINISHED} from the store"
            raise ClientError(f"the server cannot resume backup {previous.name}; {advice}")
        earlier = previous.chain if previous is not None else ()
        made = Backup(link.name, prefix, header.volume, header.index, now_s, 0, 0, 0, 0, 0, number, bool(snapshot))
        made = replace(made, adopted=tuple([one.prefix for one in header.origins if one.number and not one.borrowed]))
        for kind, message in frames:
            if spool.taken < PART_BYTES and kind != dump_frames.END:
                continue
            part = b"".join(spool.take())
            store.put(f"{made.start}{len(link.checksums)}", [part])
            link = Link(link.name, link.size + len(part), (*link.checksums, zlib.crc32(part)))
            if snapshot and kind == dump_frames.BATCH and (position := Records.FromString(message).position.hex()):
                # `unfinished` keeps the first attempt's name, because the position refers to its snapshot.
                chain = (*earlier, link)
                _describe(store, replace(previous or made, chain=chain, interruptions=len(chain), position=position))
        end = End.FromString(message)
    except (DumpDamaged, DecodeError) as error:
        raise ClientError(f"the server sent an incomplete or damaged dump: {error}") from error
    made = replace(made, files=end.files, directories=end.directories, bytes=end.bytes)
    made = replace(made, parts=len(link.checksums), size=link.size, chain=(*earlier, link) if snapshot else ())
    return _complete(store, made, previous)


def _complete(store: ObjectStore, made: Backup, previous: Backup | None) -> Backup:
    if previous is not None and previous.position:  # all attempts together are one full backup
        size, parts = sum([link.size for link in made.chain]), sum([len(link.checksums) for link in made.chain])
        made = replace(made, size=size, parts=parts, interruptions=previous.interruptions)
    elif previous is not None:
        made = replace(made, base=previous.name, interruptions=previous.interruptions)
    _describe(store, made)
    # Until now, `remove` could not know that this backup needs the parts of its chain.
    deleted = _missing_link(store, made)
    if previous is not None and not any(info.key.endswith(_DESCRIPTIONS) for info in store.list(previous.start)):
        deleted = previous.name
    if deleted:
        remove(store, made.prefix, [made])
        raise ClientError(f"backup {deleted} was deleted while the next one was made; try again")
    if len(made.chain) == 1:
        store.delete([f"{made.start}{_UNFINISHED}"])
    return made


def _describe(store: ObjectStore, backup: Backup) -> None:
    store.put(f"{backup.start}{_UNFINISHED if backup.position else _COMPLETE}", [json.dumps(asdict(backup)).encode()])


def may_extend(backup: Backup) -> bool:
    """Whether the next backup should be an increment of this one. Not once the increments are as large as the full backup."""
    sizes, full = [link.size for link in backup.chain], backup.interruptions + 1
    return 0 < len(sizes) < CHAIN_MAX and sum(sizes[full:]) < sum(sizes[:full])


def damaged_link(store: ObjectStore, backup: Backup) -> str:
    """The name of a link in the chain that is missing or damaged, or "". Checks the sizes of all, and the contents of a random
    sample. Raises ObjectStoreError."""
    if missing := _missing_link(store, backup):
        return missing
    parts = []
    for link in backup.chain:
        parts += [(link.name, *pair) for pair in zip(part_keys(backup.prefix, link), link.checksums, strict=True)]
    sample = CHANCE.sample(parts, min(len(parts), _SAMPLE))
    return next((name for name, key, checksum in sample if zlib.crc32(store.get(key)) != checksum), "")


def _missing_link(store: ObjectStore, backup: Backup) -> str:
    """The name of a link in the chain whose parts do not have its size, or ""."""
    sizes = {info.key: info.size for info in store.list(f"{FOLDER}/{backup.prefix}/")}
    for link in backup.chain:
        if sum([sizes.get(key, 0) for key in part_keys(backup.prefix, link)]) != link.size:
            return link.name
    return ""


def unfinished(store: ObjectStore, prefix: str) -> list[Backup]:
    """The full backups of a volume that were interrupted, or are being written; oldest first. Raises ObjectStoreError."""
    complete = names(store, prefix)
    return [one for one in _described(store, prefix, _UNFINISHED) if one.position and one.name not in complete]


def find(store: ObjectStore, prefix: str = "") -> list[Backup]:
    """Every complete backup in the store, or those of one volume; oldest first. Raises ObjectStoreError."""
    return [one for one in _described(store, prefix, _COMPLETE) if not one.position]


def of_other_adopters(store: ObjectStore, prefix: str, adopted: Collection[str]) -> list[Backup]:
    """The backups of the volumes that had adopted some of the same objects as the volume with this prefix, and were lost too.
    They need those objects. Raises ObjectStoreError."""
    others = [one for one in find(store) if one.prefix != prefix and one.prefix not in adopted] if adopted else []
    return [one for one in others if not set(one.adopted).isdisjoint(adopted)]


def need_adopted(store: ObjectStore, prefix: str, adopted: Collection[str]) -> bool:
    """Whether backups of other volumes need objects that the volume with this prefix has adopted. Raises ObjectStoreError."""
    return any(names(store, one) for one in adopted) or bool(of_other_adopters(store, prefix, adopted))


def _described(store: ObjectStore, prefix: str, description: str) -> list[Backup]:
    found = []
    for info in list(store.list(f"{FOLDER}/{prefix}/" if prefix else f"{FOLDER}/")):
        match = _KEY.fullmatch(info.key)
        if match is not None and match[3] == description and info.size <= _DESCRIPTION_BYTES_MAX:
            with suppress(ObjectMissing):  # another process has just removed it
                one = _decoded(bytes(store.get(info.key)))
                if one is not None and (one.prefix, one.name) == (match[1], match[2]):
                    found.append(one)
    found.sort(key=lambda one: (one.number, one.created_s, one.name))
    last_s = {one.prefix: one.created_s for one in found}  # numbers compare only within a volume
    return sorted(found, key=lambda one: (last_s[one.prefix], one.prefix))


def names(store: ObjectStore, prefix: str) -> set[str]:
    """The complete backups of a volume, including those that this release cannot read. Raises ObjectStoreError."""
    matches = [_KEY.fullmatch(info.key) for info in store.list(f"{FOLDER}/{prefix}/")]
    return {match[2] for match in matches if match is not None and match[3] == _COMPLETE}


def written_s(store: ObjectStore, prefix: str) -> dict[str, float]:
    """When each backup of a volume, complete or not, was last written to, by the store's clock. Raises ObjectStoreError."""
    infos = sorted(store.list(f"{FOLDER}/{prefix}/"), key=lambda info: info.modified_s)
    return {match[2]: info.modified_s for info in infos if (match := _KEY.fullmatch(info.key))}


def _decoded(raw: bytes) -> Backup | None:
    """None for a description that is damaged, or from a newer release. Such a backup is neither used nor deleted."""
    try:
        found: dict[str, Any] = json.loads(raw)
        one = Backup(**found)
        chain = tuple([Link(name, size, tuple(checksums)) for name, size, checksums in one.chain])
        counts = one.index, one.files, one.directories, one.bytes, one.parts, one.size, one.number, one.interruptions
        is_sane = (
            all(type(count) is int and 0 <= count < 1 << 64 for count in (*counts, *[link.size for link in chain]))
            and all(re.fullmatch(_NAME, link.name) for link in chain)
            and bytes.fromhex(one.position).hex() == one.position
            and all(type(text) is str for text in (one.volume, *one.adopted))
            and 0 <= one.created_s < _TIME_MAX_S
            and one.parts <= _PARTS_MAX
        )
    except (ValueError, TypeError, RecursionError):
        return None
    return replace(one, chain=chain, adopted=tuple(one.adopted)) if is_sane else None


def part_keys(prefix: str, of: Backup | Link) -> list[str]:
    """The keys of a dump's or a link's parts."""
    count = len(of.checksums) if isinstance(of, Link) else of.parts
    return [f"{FOLDER}/{prefix}/{of.name}/{number}" for number in range(count)]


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
    remove(store, prefix, old)
    return old


def remove(store: ObjectStore, prefix: str, old: list[Backup]) -> None:
    """Remove these backups of a volume, and the parts that no other backup needs. Raises ObjectStoreError."""
    # First: a new backup that builds on one of them is then seen below, or fails.
    store.delete([f"{one.start}{description}" for one in old for description in _DESCRIPTIONS])
    infos = [(info, match) for info in store.list(f"{FOLDER}/{prefix}/") if (match := _KEY.fullmatch(info.key))]
    complete, kept = {match[2] for _, match in infos if match[3] == _COMPLETE}, find(store, prefix)
    needed = complete | {link.name for one in kept for link in one.chain}
    unread = max(complete - {one.name for one in kept}, default="")  # its chain may have any earlier link
    needed |= {match[2] for _, match in infos if match[2] < unread and match[3].startswith("r")}
    ended = {link.name for one in old for link in one.chain or [one]}
    last_s = written_s(store, prefix)
    abandoned_s = max(last_s.values(), default=0.0) - ABANDONED_S
    unused = [(info, match[2]) for info, match in infos if match[2] not in needed]
    store.delete([info.key for info, name in unused if name in ended or last_s.get(name, abandoned_s) < abandoned_s])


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
