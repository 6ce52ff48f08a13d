"""The state image file: writing, sending, receiving and verifying it.

    header    index, term, membership and digest, under a CRC32C
    chunks    offset, length, CRC32C, the bytes
    trailer   an empty chunk; number of chunks, number of their bytes; blake2b-256 of everything before

Rules:
- Every part is verified before it is used: the header as a whole, each chunk when it is returned, and at the end the whole
  file. A state image is valid only after it was read to the end, so an installation reads to the end first. Any flipped bit and
  any missing, duplicate or moved piece is detected.
- A file gets its name when it is complete and durable. While it is written it is called `.new`, while it is received `.part`.
- The checksum in the trailer identifies the file: two images of the same state made at different times have different ones.
- Writes are synced as they go (disk.py), a MiB at a time, so the log's syncs never wait for a large image to reach the disk.

Everything here blocks on the disk; only IncomingImage's `write` (one piece) and its constructor are short. The state machine
defines the content of the chunks.
"""

from __future__ import annotations

import errno
import os
import re
import struct
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final

from crc32c import crc32c

from keelfs.raft import membership as members
from keelfs.raft.consensus.messages import ImageMeta
from keelfs.raft.errors import ReplicationError
from keelfs.raft.log.atomic_file import DRAFT_SUFFIX
from keelfs.raft.log.disk import Disk
from keelfs.raft.membership import Membership

CHUNK_MAX: Final = 1 << 20
PIECE_MAX: Final = 1 << 20  # the largest piece received at a time
CHECKSUM_BYTES: Final = 32
FILE_MAX: Final = 1 << 44
SUFFIX: Final = ".image"
PART_SUFFIX: Final = ".part"

_VERSION: Final = 1
_MAGIC: Final = b"KEELSNAP"
_BODY_MAX: Final = 64 << 10
_TEXT_MAX: Final = 256
_DIGEST_MAX: Final = 64
_WRITE_BYTES: Final = 1 << 20

_PREFIX: Final = struct.Struct("<8sII")  # magic, version, bytes of the body
_CRC: Final = struct.Struct("<I")
_FIXED: Final = struct.Struct("<QQQq")  # index, term, index of the membership, time of creation
_LENGTH: Final = struct.Struct("<H")
_CHUNK: Final = struct.Struct("<QII")  # offset in the file, length, CRC32C of those two and the bytes
_CHUNK_CHECKED: Final = struct.Struct("<QI")
_TOTALS: Final = struct.Struct("<QQ")  # chunks, their bytes
_SMALLEST: Final = _PREFIX.size + _CRC.size + _CHUNK.size + _TOTALS.size + CHECKSUM_BYTES

_NAME: Final = re.compile(r"(\d{20})-(\d{20})(?:-[0-9a-f]{64})?(\.image\.new|\.image|\.part)", re.ASCII)


class ImageDamaged(ReplicationError):
    """The file differs from what was written. `offset` is where the damage was found."""

    def __init__(self, path: str, offset: int, what: str) -> None:
        super().__init__(f"{path}: {what} at byte {offset}")
        self.path = path
        self.offset = offset


class ImageCancelled(ReplicationError):
    """`write` was cancelled. The file was removed."""


@dataclass(frozen=True, slots=True)
class ImageHeader:
    """Describes the state. `membership` is the one in force at `index`, `digest` the state machine's."""

    cluster_id: str
    index: int
    term: int  # of the entry at `index`
    membership: Membership
    digest: bytes
    creator: str
    created_ns: int  # Unix time, for people


def file_name(index: int, term: int) -> str:
    return f"{index:020d}-{term:020d}{SUFFIX}"


def sweep(disk: Disk, directory: str, keep: frozenset[str]) -> None:
    """Remove what crashes left behind, and complete images that are not in `keep` (names). Parts stay: they are resumed."""
    for name in disk.list(directory):
        match = _NAME.fullmatch(name)
        if match is not None and match[3] != PART_SUFFIX and name not in keep:
            disk.remove(os.path.join(directory, name))


def write(
    disk: Disk, path: str, header: ImageHeader, chunks: Iterable[bytes], cancelled: Callable[[], bool] = lambda: False
) -> ImageMeta:
    """Write a state image. On return it is complete and durable; after any exception there is no file.

    `cancelled` is called before each chunk. Raises ImageCancelled, OSError, ValueError (an invalid header or chunk), and
    what `chunks` raises.
    """
    draft = path + DRAFT_SUFFIX
    leftover = draft
    fd = -1
    try:
        _remove_if_there(disk, draft)
        fd = disk.open(draft, create=True)
        writer = _Writer(disk, fd)
        writer.put(_encode_header(header))
        for chunk in chunks:
            if cancelled():
                raise ImageCancelled(path)
            writer.chunk(chunk)
        checksum = writer.finish()
        disk.close(fd)
        fd = -1
        disk.rename(draft, path)
        leftover = path
        disk.sync_directory(os.path.dirname(path))
    except BaseException:
        with suppress(OSError):
            if fd >= 0:
                disk.close(fd)
            _remove_if_there(disk, leftover)
        raise
    return ImageMeta(header.index, header.term, writer.size, checksum)


class _Writer:
    def __init__(self, disk: Disk, fd: int) -> None:
        self._disk = disk
        self._fd = fd
        self._waiting: list[bytes] = []
        self._waiting_bytes = 0
        self._written = 0
        self._sum = blake2b(digest_size=CHECKSUM_BYTES)
        self._chunks = 0
        self._chunk_bytes = 0

    @property
    def size(self) -> int:
        return self._written + self._waiting_bytes

    def put(self, data: bytes) -> None:
        self._sum.update(data)
        self._waiting.append(data)
        self._waiting_bytes += len(data)
        if self._waiting_bytes >= _WRITE_BYTES:
            self.flush()

    def chunk(self, data: bytes) -> None:
        if not 0 < len(data) <= CHUNK_MAX:
            raise ValueError(f"a chunk has 1..{CHUNK_MAX} bytes, not {len(data)}")
        self.put(_chunk_head(self.size, data))
        self.put(data)
        self._chunks += 1
        self._chunk_bytes += len(data)

    def finish(self) -> bytes:
        """The checksum."""
        self.put(_chunk_head(self.size, b""))
        self.put(_TOTALS.pack(self._chunks, self._chunk_bytes))
        checksum = self._sum.digest()
        self.put(checksum)
        self.flush()
        return checksum

    def flush(self) -> None:
        data = b"".join(self._waiting)
        self._waiting.clear()
        self._waiting_bytes = 0
        if data:
            self._disk.write_durable(self._fd, data, self._written)
            self._written += len(data)


class ImageReader:
    """Reads a complete file. Raises ImageDamaged, OSError. A context manager; one thread."""

    def __init__(self, disk: Disk, path: str) -> None:
        self._disk = disk
        self._path = path
        self._fd = disk.open(path)
        try:
            self.size = disk.size(self._fd)
            self._sum = blake2b(digest_size=CHECKSUM_BYTES)
            self._at = 0
            self.checksum = b""  # after `chunks` has ended
            self.header = self._read_header()
        except BaseException:
            disk.close(self._fd)
            raise

    def __enter__(self) -> ImageReader:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the file, if it is still open."""
        fd, self._fd = self._fd, -1
        if fd >= 0:
            self._disk.close(fd)

    def chunks(self) -> Iterator[bytes]:
        """The chunks, each verified before it is returned; once. When the iterator ends without an error, the whole file is
        intact.
        """
        count = total = 0
        while True:
            offset = self._at
            where, length, crc = _CHUNK.unpack(self._take(_CHUNK.size))
            if where != offset or length > CHUNK_MAX:
                raise ImageDamaged(self._path, offset, "there is no chunk")
            data = self._take(length)
            if _chunk_crc(offset, data) != crc:
                raise ImageDamaged(self._path, offset, "the chunk is damaged")
            if not length:
                break
            yield data
            count += 1
            total += length
        self._check_trailer(count, total)

    def verify(self) -> bytes:
        """Read everything; the checksum."""
        for _ in self.chunks():
            pass
        return self.checksum

    def _check_trailer(self, count: int, total: int) -> None:
        offset = self._at
        if _TOTALS.unpack(self._take(_TOTALS.size)) != (count, total):
            raise ImageDamaged(self._path, offset, "chunks are missing")
        computed = self._sum.digest()
        offset = self._at
        if self._take(CHECKSUM_BYTES) != computed:
            raise ImageDamaged(self._path, offset, "the checksum of the whole is another one")
        if self._at != self.size:
            raise ImageDamaged(self._path, self._at, "there is more than a state image")
        self.checksum = computed

    def _read_header(self) -> ImageHeader:
        magic, version, length = _PREFIX.unpack(self._take(_PREFIX.size))
        if magic != _MAGIC or length > _BODY_MAX:
            raise ImageDamaged(self._path, 0, "no state image begins")
        body = self._take(length)
        offset = self._at
        if _CRC.unpack(self._take(_CRC.size))[0] != crc32c(body, crc32c(_PREFIX.pack(magic, version, length))):
            raise ImageDamaged(self._path, offset, "the header is damaged")
        if version != _VERSION:
            raise ImageDamaged(self._path, len(_MAGIC), f"a state image of version {version}, this release reads {_VERSION},")
        try:
            return _decode_header(body)
        except (ValueError, struct.error) as error:
            raise ImageDamaged(self._path, _PREFIX.size, f"no header that this release knows ({error})") from error

    def _take(self, count: int) -> bytes:
        data = self._disk.read(self._fd, count, self._at)
        if len(data) < count:
            raise ImageDamaged(self._path, self._at + len(data), "the file ends")
        self._sum.update(data)
        self._at += count
        return data


class IncomingImage:
    """A file that is received in pieces, in order, from its first byte. Durable pieces survive a restart.

    One at a time in a directory: parts of other files are removed. Not thread-safe.
    """

    def __init__(self, disk: Disk, directory: str, offered: ImageMeta) -> None:
        """Open the partial file of an offered image, and remove others. Raises ValueError for impossible values, OSError."""
        index, term, size, checksum = offered.index, offered.term, offered.size, offered.checksum
        if len(checksum) != CHECKSUM_BYTES or not _SMALLEST <= size <= FILE_MAX or index < 0 or term < 0:
            raise ValueError(f"no state image has {size} bytes and a checksum of {len(checksum)}")
        self._disk = disk
        self._directory = directory
        self._size = size
        self._checksum = checksum
        self._target = os.path.join(directory, file_name(index, term))
        name = f"{index:020d}-{term:020d}-{checksum.hex()}{PART_SUFFIX}"
        self._path = os.path.join(directory, name)
        for other in disk.list(directory):
            match = _NAME.fullmatch(other)
            if match is not None and match[3] == PART_SUFFIX and other != name:
                disk.remove(os.path.join(directory, other))
        self._fd = disk.open(self._path, create=True)
        #: Only the last write can have been torn by a power loss, and it was no longer than a piece.
        self._offset = max(0, min(disk.size(self._fd), size) - PIECE_MAX)

    @property
    def offset(self) -> int:
        """Where the next piece begins; the file's size when all is here."""
        return self._offset

    @property
    def whole(self) -> bool:
        return self._offset == self._size

    def write(self, offset: int, data: bytes) -> int:
        """Write the piece durably if it is the next one; returns the offset of the next one.

        Other pieces (old or duplicate answers) are ignored. Raises ValueError for a piece that is too long or goes beyond the
        file. OSError: the disk is full or broken; earlier pieces stay, and the same one may be tried again.
        """
        if self._fd < 0:
            raise OSError(errno.EBADF, "the state image was completed or given up", self._path)
        if len(data) > PIECE_MAX or offset + len(data) > self._size:
            raise ValueError(f"a piece of {len(data)} bytes at {offset} of a state image of {self._size}")
        if data and offset == self._offset:
            self._disk.write_durable(self._fd, data, offset)
            self._offset += len(data)
        return self._offset

    def complete(self) -> str:
        """Verify the complete file, give it its final name and return its path. Runs in a worker thread.

        ImageDamaged: the file was removed, start again. OSError: the file is still here.
        """
        if not self.whole:
            raise ValueError(f"{self._offset} of {self._size} bytes are here")
        self.close()
        try:
            with ImageReader(self._disk, self._path) as reader:
                if reader.verify() != self._checksum or reader.size != self._size:
                    raise ImageDamaged(self._path, 0, "a state image, but not the one that was offered, begins")
                header = reader.header
                if self._target != os.path.join(self._directory, file_name(header.index, header.term)):
                    raise ImageDamaged(self._path, 0, "a state image of another index begins")
        except ImageDamaged:
            self.discard()
            raise
        self._disk.rename(self._path, self._target)
        self._path = self._target
        self._disk.sync_directory(self._directory)
        return self._target

    def discard(self) -> None:
        """Remove the file; also after `complete`. Raises OSError."""
        self.close()
        _remove_if_there(self._disk, self._path)

    def close(self) -> None:
        """Close the file, if it is still open. Received pieces stay, so that the transfer can resume."""
        fd, self._fd = self._fd, -1
        if fd >= 0:
            self._disk.close(fd)


def _chunk_crc(offset: int, data: bytes) -> int:
    return crc32c(data, crc32c(_CHUNK_CHECKED.pack(offset, len(data))))


def _chunk_head(offset: int, data: bytes) -> bytes:
    return _CHUNK.pack(offset, len(data), _chunk_crc(offset, data))


def _encode_header(header: ImageHeader) -> bytes:
    fields = (header.cluster_id.encode(), header.creator.encode(), header.digest, members.encode(header.membership))
    body = _FIXED.pack(header.index, header.term, header.membership.index, header.created_ns)
    body += b"".join(_LENGTH.pack(len(field)) + field for field in fields)
    if len(body) > _BODY_MAX or max(map(len, fields[:2])) > _TEXT_MAX or len(header.digest) > _DIGEST_MAX:
        raise ValueError(f"a header of {len(body)} bytes")
    prefix = _PREFIX.pack(_MAGIC, _VERSION, len(body))
    return prefix + body + _CRC.pack(crc32c(body, crc32c(prefix)))


def _decode_header(body: bytes) -> ImageHeader:
    """Decode an image's header. Raises ValueError, struct.error."""
    index, term, membership_index, created_ns = _FIXED.unpack_from(body)
    fields: list[bytes] = []
    at = _FIXED.size
    for _ in range(4):
        (length,) = _LENGTH.unpack_from(body, at)
        at += _LENGTH.size + length
        if at > len(body):
            raise ValueError("a field goes beyond the header")
        fields.append(body[at - length : at])
    if at != len(body) or membership_index > index:
        raise ValueError("the header does not add up")
    cluster_id, creator, digest, membership = fields
    return ImageHeader(
        cluster_id.decode(),
        index,
        term,
        members.decode(membership, membership_index),
        digest,
        creator.decode(),
        created_ns,
    )


def _remove_if_there(disk: Disk, path: str) -> None:
    if os.path.basename(path) in disk.list(os.path.dirname(path)):
        disk.remove(path)
