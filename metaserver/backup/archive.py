"""The backups of one cluster in an object store. All calls block.

    _backups/clusters/ID                                    exists as long as the archive
    _backups/ID/timelines/GROUP/TIMELINE                    a timeline has begun. These are never deleted
    _backups/ID/writers/GROUP/TIMELINE                      names the leadership that has last begun or continued it
    _backups/ID/damaged/GROUP                               lists the objects that audits have found damaged
    _backups/ID/ended/TIMELINE                              the cluster of this timeline no longer writes here, and why
    _backups/ID/bases/GROUP/TIMELINE/INDEX_NONCE            describes a base: a state image. Written after its parts
    _backups/ID/parts/GROUP/TIMELINE/INDEX_NONCE/NUMBER     the chunks of that image
    _backups/ID/log/GROUP/TIMELINE/LAST_AFTER               a segment: the changelog's records after one index, up to another
    _backups/ID/volumes/UUID/latest_GROUP_CHECKSUM          a volume that the group's latest state has
    _backups/ID/volumes/UUID/TIME_NUMBER_GROUP_TIMELINE_INDEX_SLICE      an earlier backup of that volume

A *timeline* is one history of a Raft group. A restore, a recovery or a promotion begins the next one.

Each object is compressed, and encrypted with a key of its own, which the recovery key wraps. Its name is authenticated with it.
Listings are trusted without reading the objects, so the names that they show end with a dot and an HMAC. Whoever has only the
store's keys can therefore delete objects, but can neither read, forge nor exchange them.

    MAGIC | ID of the recovery key, 8 bytes | wrapped key, 40 bytes | AES-256-GCM of: size u64 | zstd frame of a message
"""

from __future__ import annotations

import hmac
import json
import re
import secrets
import time
import zlib
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from datetime import datetime
from itertools import dropwhile, islice, takewhile
from typing import Final, NamedTuple, TypeVar

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import DecodeError, Message

from keelfs.base.errors import ClientError
from keelfs.objects import cipher
from keelfs.objects.compression import Compression, compress, decompress
from keelfs.objects.key_source import key_id
from keelfs.objects.object_store import (
    ObjectArchived,
    ObjectInfo,
    ObjectMissing,
    ObjectStore,
    ObjectStoreError,
    ObjectStoreFull,
    Seekable,
)
from keelfs.protos import admin_pb2, changelog_pb2

_M = TypeVar("_M", bound=Message)

FOLDER: Final = "_backups"
#: Parts and segments are closed at this size, before compression.
OBJECT_BYTES: Final = 8 << 20
#: No message is larger: the last record of a segment has at most 80 MiB.
_MESSAGE_BYTES_MAX: Final = 128 << 20
_MAGIC: Final = b"KEELBAK2"
_KEY_AT: Final = len(_MAGIC) + 8
_BODY_AT: Final = _KEY_AT + cipher.WRAPPED_BYTES
_READ_AHEAD: Final = 16
_DELETE_BATCH: Final = 1000
_PART_RETRIES_S: Final = (1, 5, 15, 30)

_CLUSTER: Final = re.compile(rf"{FOLDER}/clusters/([0-9a-f]{{16}})")
_TIMELINE: Final = r"\d{6}-[0-9a-f]{8}"
_ANY: Final = re.compile(rf"{FOLDER}/([0-9a-f]{{16}})/.+")
_BEGUN: Final = re.compile(rf"\d{{1,2}}/({_TIMELINE})", re.ASCII)
_BASE: Final = re.compile(rf"(\d{{1,2}})/({_TIMELINE})/(\d{{20}})_(\d{{20}}-[0-9a-f]{{8}})", re.ASCII)
_SEGMENT: Final = re.compile(rf"\d{{1,2}}/({_TIMELINE})/(\d{{20}})_(\d{{20}})", re.ASCII)
_ENTRY: Final = re.compile(".+")
_LATEST: Final = re.compile(r"([0-9a-f]{1,64})/latest_(\d{1,2})_([0-9a-f]{8})", re.ASCII)
_EARLIER: Final = re.compile(
    rf"([0-9a-f]{{1,64}})/(\d{{8}}T\d{{6}}Z)_(\d{{1,12}})_(\d{{1,2}})_({_TIMELINE})_(\d{{1,20}})_(\d{{1,20}})", re.ASCII
)


class ArchiveDamaged(ClientError):
    """An object is missing, or is not what the cluster wrote."""


class Base(NamedTuple):
    """The state of a Raft group at one index of a timeline. The nonce tells two uploads of it apart. It begins with their
    time of day, so that a base sorts behind the damaged one that it replaces."""

    group: int
    timeline: str
    at: int
    nonce: str

    @property
    def created_ns(self) -> int:
        return int(self.nonce.partition("-")[0])

    @property
    def path(self) -> str:
        return f"{self.group}/{self.timeline}/{self.at:020}_{self.nonce}"


class ArchiveSegment(NamedTuple):
    """The records after one index, up to another. Those of two leaders may overlap."""

    timeline: str
    after: int
    last: int
    stored: ObjectInfo


class Latest(NamedTuple):
    """Says that the latest state of a group has this volume. The checksum is that of the volume's description."""

    uuid: str
    group: int
    checksum: str

    @classmethod
    def of(cls, about: admin_pb2.Backup) -> Latest:
        return cls(about.uuid, about.group, f"{zlib.crc32(about.SerializeToString(deterministic=True)):08x}")

    @property
    def path(self) -> str:
        return f"{self.uuid}/latest_{self.group}_{self.checksum}"


class Earlier(NamedTuple):
    """An earlier backup: a volume as of the index `at` of a timeline. Its own slices are all below `next_slice`. `number`
    orders the backups of a volume, because `time` may come from a wrong clock."""

    uuid: str
    time: str
    number: int
    group: int
    timeline: str
    at: int
    next_slice: int

    @property
    def name(self) -> str:
        return f"{self.time}_{self.number}"

    @property
    def path(self) -> str:
        return f"{self.uuid}/{self.name}_{self.group}_{self.timeline}_{self.at}_{self.next_slice}"


def description_from(entry: Latest | Earlier, other: admin_pb2.Backup) -> admin_pb2.Backup:
    """Describe an entry by its name, and by another description of its volume."""
    about = admin_pb2.Backup(
        volume=other.volume, uuid=entry.uuid, group=entry.group, store=other.store, prefixes=other.prefixes
    )
    if isinstance(entry, Earlier):
        about.name, about.created_s = entry.name, int(datetime.fromisoformat(entry.time).timestamp())
        about.lacks_counts = True
    return about


def timeline_number(timeline: str) -> int:
    return int(timeline[:6])


def timeline_after(others: Iterable[str], cluster_id: str) -> str:
    """The name of a new timeline of the Raft cluster with this ID. It sorts behind the others."""
    return f"{timeline_number(max(others, default='0')) + 1:06}-{_short(cluster_id)}"


def is_timeline_of(timeline: str, cluster_id: str) -> bool:
    return timeline.endswith(_short(cluster_id))


def _short(cluster_id: str) -> str:
    return f"{zlib.crc32(cluster_id.encode()):08x}"


def chain(after: int, segments: Iterable[ArchiveSegment]) -> list[ArchiveSegment]:
    """The segments that continue the index `after` without a gap, in order."""
    found = []
    for one in sorted(segments, key=lambda one: (one.after, -one.last)):
        if one.after <= after < one.last:
            found.append(one)
            after = one.last
    return found


def archives_in(store: ObjectStore) -> dict[str, str]:
    """The IDs of the archives in a store, each with the ID of its recovery key. If the record of one is lost, any other of its
    objects tells the same. Raises ObjectStoreError."""
    found, listed = dict[str, str](), store.list(f"{FOLDER}/")
    while (info := next(listed, None)) is not None:
        if one := _CLUSTER.fullmatch(info.key):
            found[one[1]] = info.key
        elif one := _ANY.fullmatch(info.key):
            found.setdefault(one[1], info.key)
            if isinstance(store, Seekable):  # skip the rest of this archive: "0" follows "/"
                listed = store.list_after(f"{FOLDER}/", f"{FOLDER}/{one[1]}0")
    return {name: bytes(store.get(key, 0, _KEY_AT))[len(_MAGIC) :].hex() for name, key in found.items()}


class Archive:
    """One archive. Methods raise ObjectStoreError, and those that read contents also ArchiveDamaged. Thread-safe."""

    def __init__(self, store: ObjectStore, name: str, secret: bytes) -> None:
        """`name`: the archive's ID. `secret`: the recovery key."""
        self.store: Final = store
        self.id: Final = name
        self.damaged: Final[set[ObjectInfo]] = set()  # as audits have found. A new upload has another time, and is not here
        self._secret = secret
        self._naming_key = hmac.digest(secret, b"KeelFS names of backups", "sha256")
        self._root = f"{FOLDER}/{name}/"
        self._record = f"{FOLDER}/clusters/{name}"

    # --- the archive as a whole ---

    def create(self) -> None:
        self._put(self._record, changelog_pb2.ArchiveNote())

    def exists(self) -> bool:
        """Whether the store has this archive, with this recovery key."""
        try:
            self.require_intact(self._record)
        except ArchiveDamaged:
            return False
        return True

    def end(self, cluster_id: str, why: str) -> bool:
        """Record that the cluster whose first Raft group has this ID no longer writes here. Returns False, and records
        nothing, if another cluster has replaced it."""
        own = [one for one in self.timelines(1)[-1:] if is_timeline_of(one, cluster_id)]
        for timeline in own:
            self._put(f"{self._root}ended/{timeline}", changelog_pb2.ArchiveNote(text=why))
        return bool(own)

    def ending(self) -> str:
        """Why the archive's newest cluster no longer writes here; empty if it has not said so."""
        for timeline in self.timelines(1)[-1:]:
            with suppress(ArchiveDamaged):
                return self._get(f"{self._root}ended/{timeline}", changelog_pb2.ArchiveNote).text
        return ""

    def destroy(self) -> None:
        """Delete all objects. What lists a backup goes first, and the archive's own record last, so this can be repeated."""
        for folder in ("volumes/", "bases/", ""):
            self._delete([info.key for info in self.store.list(self._root + folder)])
        self._delete([self._record])

    # --- timelines ---

    def timelines(self, group: int) -> list[str]:
        """The timelines of a Raft group, the oldest first. The newest may have no base yet. One whose record is lost counts
        while it has a base, because a restore would prefer that to a new timeline with a lower number."""
        begun = {one[1] for one, _ in self._matching("timelines/", f"{group}/", _BEGUN)}
        return sorted(begun | {one.timeline for one in self.bases(group)})

    def describe_timeline(self, group: int, timeline: str) -> changelog_pb2.ArchivedTimeline:
        return self._get(self._signed(f"timelines/{group}/{timeline}"), changelog_pb2.ArchivedTimeline)

    def add_timeline(self, group: int, cluster_id: str, about: changelog_pb2.ArchivedTimeline) -> str:
        """Begin a timeline of the Raft cluster with this ID. That replaces the clusters of all earlier ones."""
        timeline = timeline_after(self.timelines(group), cluster_id)
        self.put_timeline(group, timeline, about)
        return timeline

    def put_timeline(self, group: int, timeline: str, about: changelog_pb2.ArchivedTimeline) -> None:
        self._put(self._signed(f"timelines/{group}/{timeline}"), about)

    def set_writer(self, group: int, timeline: str, writer: str) -> None:
        self._put(f"{self._root}writers/{group}/{timeline}", changelog_pb2.ArchiveNote(text=writer))

    def writer(self, group: int, timeline: str) -> str:
        """Who has last begun or continued a timeline; empty if that is not known."""
        with suppress(ArchiveDamaged):
            return self._get(f"{self._root}writers/{group}/{timeline}", changelog_pb2.ArchiveNote).text
        return ""

    # --- bases ---

    def bases(self, group: int = 0) -> list[Base]:
        """The bases of one Raft group or of all, the oldest first."""
        found = self._matching("bases/", f"{group}/" if group else "", _BASE)
        return sorted(Base(int(one[1]), one[2], int(one[3]), one[4]) for one, _ in found)

    def describe_base(self, base: Base) -> changelog_pb2.ArchivedBase:
        return self._get(self._signed(f"bases/{base.path}"), changelog_pb2.ArchivedBase)

    def add_base(self, group: int, timeline: str, at: int, about: changelog_pb2.ArchivedBase, chunks: Iterable[bytes]) -> Base:
        """Upload a state image. Sets the size and the number of parts in `about`. Also raises what `chunks` raises."""
        base = Base(group, timeline, at, f"{about.created_ns:020}-{secrets.token_hex(4)}")
        record, folder = self._signed(f"bases/{base.path}"), f"{self._root}parts/{base.path}"
        try:
            for part in _parts(chunks):
                about.stored_bytes += self._put_patiently(f"{folder}/{about.parts}", part)
                about.parts += 1
            self._put(record, about)
        except ObjectStoreFull:  # or the parts of repeated attempts would take all space that becomes free
            self._delete([record, *[f"{folder}/{number}" for number in range(about.parts)]])
            raise
        return base

    def parts(self, base: Base) -> list[ObjectInfo]:
        """List the parts of a base. Raises ArchiveDamaged if one is missing, has another size, or is among the `damaged`."""
        about, folder = self.describe_base(base), f"{self._root}parts/{base.path}/"
        names = {f"{folder}{number}" for number in range(about.parts)}
        parts = [info for info in self.store.list(folder) if info.key in names and info not in self.damaged]
        if len(parts) != about.parts or sum([info.size for info in parts]) != about.stored_bytes:
            raise ArchiveDamaged(f"an object below {folder} in {self.store.url} is missing or damaged")
        return parts

    def chunks(self, base: Base, about: changelog_pb2.ArchivedBase) -> Iterator[bytes]:
        """The chunks of a base's state image."""
        names = (f"{self._root}parts/{base.path}/{number}" for number in range(about.parts))
        for part in self._get_all(names, changelog_pb2.ArchivedPart):
            yield from part.chunks

    def remove_bases(self, group: int, kept: Sequence[Base]) -> None:
        """Delete the other bases of a group, and the parts of abandoned uploads, as far as they are older than `kept`'s newest.
        Also delete the segments before the first kept base of their timeline."""
        newest = max(kept)
        self._delete([self._signed(f"bases/{one.path}") for one in self.bases(group) if one < newest and one not in kept])
        paths = {one.path for one in kept}
        parts = [
            (info.key.removeprefix(f"{self._root}parts/"), info) for info in self.store.list(f"{self._root}parts/{group}/")
        ]
        self._delete([info.key for path, info in parts if path < newest.path and path.rpartition("/")[0] not in paths])
        firsts = {one.timeline: one.at for one in sorted(kept, reverse=True)}
        older = [one for one in self.segments(group) if one.timeline <= newest.timeline]
        self._delete([one.stored.key for one in older if one.last <= firsts.get(one.timeline, one.last)])

    # --- the log ---

    def segments(self, group: int, since: Base | None = None, until: Earlier | None = None) -> list[ArchiveSegment]:
        """The segments of a group: all, or those that end behind a base, including those of later timelines. The listing
        ends with the first that begins behind the backup `until`."""
        after = f"{group}/{since.timeline}/{since.at:020}~" if since is not None else ""
        found = self._matching("log/", f"{group}/", _SEGMENT, after)
        segments = (ArchiveSegment(name[1], int(name[3]), int(name[2]), info) for name, info in found)
        return list(takewhile(lambda segment: until is None or segment[:2] < (until.timeline, until.at), segments))

    def add_segment(self, base: Base, after: int, records: changelog_pb2.ArchivedSegment) -> int:
        """Upload the records behind the index `after`, on the timeline of `base`. Returns the size of the object."""
        name = f"log/{base.group}/{base.timeline}/{records.batches[-1].last:020}_{after:020}"
        return self._put(self._signed(name), records)

    def read_segments(self, segments: Iterable[ArchiveSegment]) -> Iterator[changelog_pb2.ArchivedSegment]:
        return self._get_all((one.stored.key for one in segments), changelog_pb2.ArchivedSegment)

    # --- volumes ---

    def volumes(self, uuid: str = "") -> tuple[list[Latest], list[Earlier]]:
        """What the archive lists of one volume, or of all."""
        latest, earlier = [], []
        for listed, _ in self._matching("volumes/", uuid and f"{uuid}/", _ENTRY):
            if one := _LATEST.fullmatch(listed[0]):
                latest.append(Latest(one[1], int(one[2]), one[3]))
            elif one := _EARLIER.fullmatch(listed[0]):
                earlier.append(Earlier(one[1], one[2], int(one[3]), int(one[4]), one[5], int(one[6]), int(one[7])))
        return latest, sorted(earlier, key=lambda one: one.number)

    def describe(self, entries: Iterable[Latest | Earlier]) -> Iterator[admin_pb2.Backup]:
        return self._get_all((self._signed(f"volumes/{one.path}") for one in entries), admin_pb2.Backup)

    def intact_descriptions(self, entries: Sequence[Latest | Earlier]) -> dict[Latest | Earlier, admin_pb2.Backup]:
        """Describe the entries, except those that are missing or damaged."""
        try:
            return dict(zip(entries, self.describe(entries), strict=True))
        except ArchiveDamaged:
            half = len(entries) // 2
            return self.intact_descriptions(entries[:half]) | self.intact_descriptions(entries[half:]) if half else {}

    def guess_description(self, entry: Latest | Earlier) -> admin_pb2.Backup:
        """Make up for a damaged description, with the newest intact one of the volume. Without any, its uuid is its name."""
        latest, earlier = self.volumes(entry.uuid)
        others: list[Latest | Earlier] = [*latest, *reversed(earlier)]
        intact = (about for other in others for about in self.intact_descriptions([other]).values())
        return description_from(entry, next(intact, admin_pb2.Backup(volume=entry.uuid)))

    def add(self, entry: Latest | Earlier, about: admin_pb2.Backup) -> None:
        self._put(self._signed(f"volumes/{entry.path}"), about)

    def remove(self, entries: Iterable[Latest | Earlier]) -> None:
        self._delete([self._signed(f"volumes/{one.path}") for one in entries])

    # --- objects ---

    def require_intact(self, key: str) -> None:
        """Read an object of any kind. Raises ArchiveDamaged unless it is what the cluster wrote."""
        self._get(key, Empty)

    def save_damaged(self, group: int) -> None:
        """Record the `damaged` objects for the group's later leaders, because listings do not show such damage."""
        self._put(f"{self._root}damaged/{group}", changelog_pb2.ArchiveNote(text=json.dumps(sorted(self.damaged))))

    def load_damaged(self, group: int) -> None:
        """Add the recorded objects to `damaged`, except those that have been deleted or replaced since."""
        with suppress(ArchiveDamaged, ObjectArchived):
            for fields in json.loads(self._get(f"{self._root}damaged/{group}", changelog_pb2.ArchiveNote).text):
                if (info := ObjectInfo(*fields)) in self.store.list(info.key):
                    self.damaged.add(info)

    def _matching(
        self, folder: str, start: str, pattern: re.Pattern[str], after: str = ""
    ) -> Iterator[tuple[re.Match[str], ObjectInfo]]:
        top = self._root + folder
        if after and isinstance(self.store, Seekable):
            listed = self.store.list_after(top + start, top + after)
        else:
            listed = dropwhile(lambda info: info.key <= top + after, self.store.list(top + start))
        for info in listed:
            name = info.key.removeprefix(self._root).rpartition(".")[0]
            if (found := pattern.fullmatch(name, len(folder))) and info.key == self._signed(name):
                yield found, info

    def _signed(self, name: str) -> str:
        """The key of an object that listings show."""
        key = self._root + name
        return f"{key}.{hmac.digest(self._naming_key, key.encode(), 'sha256')[:8].hex()}"

    def _put_patiently(self, name: str, message: Message) -> int:
        """Upload an object, with retries: a base has thousands of parts, and must not start over after one failure."""
        for wait_s in _PART_RETRIES_S:
            try:
                return self._put(name, message)
            except ObjectStoreError as error:
                if not error.transient:
                    raise
            time.sleep(wait_s)
        return self._put(name, message)

    def _delete(self, names: Iterable[str]) -> None:
        rest = iter(names)
        while batch := list(islice(rest, _DELETE_BATCH)):
            self.store.delete(batch)

    def _put(self, name: str, message: Message) -> int:
        plain, own = message.SerializeToString(), cipher.new_key()
        body = cipher.Cipher(own, name.encode()).encrypt(0, len(plain).to_bytes(8) + compress(Compression.ZSTD, plain))
        self.store.put(name, [_MAGIC + bytes.fromhex(key_id(self._secret)) + cipher.wrap(self._secret, own), body])
        return _BODY_AT + len(body)

    def _get(self, name: str, kind: type[_M]) -> _M:
        try:
            sealed = memoryview(self.store.get(name, 0, 2 * _MESSAGE_BYTES_MAX))
        except ObjectMissing as error:
            raise ArchiveDamaged(f"{name} is missing in {self.store.url}") from error
        is_whole = len(sealed) > _BODY_AT and bytes(sealed[: len(_MAGIC)]) == _MAGIC
        own = cipher.unwrap(self._secret, bytes(sealed[_KEY_AT:_BODY_AT])) if is_whole else None
        body = own and cipher.Cipher(own, name.encode()).decrypt(0, sealed[_BODY_AT:])
        if body and (size := int.from_bytes(body[:8])) <= _MESSAGE_BYTES_MAX:
            with suppress(DecodeError):
                if (plain := decompress(Compression.ZSTD, memoryview(body)[8:], size)) is not None:
                    return kind.FromString(plain)
        raise ArchiveDamaged(f"{name} in {self.store.url} is damaged, or was not written with this recovery key")

    def _get_all(self, names: Iterable[str], kind: type[_M]) -> Iterator[_M]:
        """The messages in order. Several are fetched at once, because a log may have thousands of small objects."""
        ahead: deque[Future[_M]] = deque()
        with ThreadPoolExecutor(_READ_AHEAD, "archive") as threads:
            for name in names:
                ahead.append(threads.submit(self._get, name, kind))
                if len(ahead) == _READ_AHEAD:
                    yield ahead.popleft().result()
            while ahead:
                yield ahead.popleft().result()


def _parts(chunks: Iterable[bytes]) -> Iterator[changelog_pb2.ArchivedPart]:
    part, size = changelog_pb2.ArchivedPart(), 0
    for chunk in chunks:
        part.chunks.append(chunk)
        if (size := size + len(chunk)) >= OBJECT_BYTES:
            yield part
            part, size = changelog_pb2.ArchivedPart(), 0
    if size:
        yield part
