"""The state image file: writing, sending, receiving and verifying it.

    header    index, term, membership and digest, under a CRC32C
    chunks    offset, length, CRC32C, the bytes
    trailer   an empty chunk; number of chunks, number of their bytes; blake2b-256 of everything before

Rules:
- Every part is verified before it is used: the header as a whole, each chunk when it is returned, and at the end the whole
  file. A state image is valid only after it was read to the end, so an installation reads to the end first. Any flipped bit and
  any missing, duplicate or moved piece is detected.
- A file gets its final name only when it is complete and durable. Its suffix is `.new` while it is being written, and `.part`
  while it is being received.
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

    def __init__(self, path: str, offset: int, problem: str) -> None:
        super().__init__(f"{path}: {problem} at byte {offset}")
        self.path = path
        self.offset = offset


class ImageCancelled(ReplicationError):
    """`write` was cancelled. The file was removed."""


@dataclass(frozen=True, slots=True)
class ImageHeader:
    """Describes the state in an image. `membership` and the chain digest `digest` are those at `index`."""

    cluster_id: str
    index: int
    term: int  # of the entry at `index`
    membership: Membership
    digest: bytes
    creator: str
    created_ns: int  # Unix time, only for display


def file_name(index: int, term: int) -> str:
    return f"{index:020d}-{term:020d}{SUFFIX}"


def sweep(disk: Disk, directory: str, keep: frozenset[str]) -> None:
    """Remove unfinished drafts, and complete images whose names are not in `keep`. Partial downloads stay, to be resumed."""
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
        _remove_if_exists(disk, draft)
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
            _remove_if_exists(disk, leftover)
        raise
    return ImageMeta(header.index, header.term, writer.size, checksum)


class _Writer:
    def __init__(self, disk: Disk, fd: int) -> None:
        self._disk = disk
        self._fd = fd
        self._buffered: list[bytes] = []
        self._buffered_bytes = 0
        self._written = 0
        self._hash = blake2b(digest_size=CHECKSUM_BYTES)
        self._chunks = 0
        self._chunk_bytes = 0

    @property
    def size(self) -> int:
        return self._written + self._buffered_bytes

    def put(self, data: bytes) -> None:
        self._hash.update(data)
        self._buffered.append(data)
        self._buffered_bytes += len(data)
        if self._buffered_bytes >= _WRITE_BYTES:
            self.flush()

    def chunk(self, data: bytes) -> None:
        if not 0 < len(data) <= CHUNK_MAX:
            raise ValueError(f"a chunk has 1..{CHUNK_MAX} bytes, not {len(data)}")
        self.put(_chunk_head(self.size, data))
        self.put(data)
        self._chunks += 1
        self._chunk_bytes += len(data)

    def finish(self) -> bytes:
        """Write the trailer, and return the file's checksum."""
        self.put(_chunk_head(self.size, b""))
        self.put(_TOTALS.pack(self._chunks, self._chunk_bytes))
        checksum = self._hash.digest()
        self.put(checksum)
        self.flush()
        return checksum

    def flush(self) -> None:
        data = b"".join(self._buffered)
        self._buffered.clear()
        self._buffered_bytes = 0
        if data:
            self._disk.write_durable(self._fd, data, self._written)
            self._written += len(data)


class ImageReader:
    """A context manager that reads a complete image file. Not thread-safe. Raises ImageDamaged, OSError."""

    def __init__(self, disk: Disk, path: str) -> None:
        self._disk = disk
        self._path = path
        self._fd = disk.open(path)
        try:
            self.size = disk.size(self._fd)
            self._hash = blake2b(digest_size=CHECKSUM_BYTES)
            self._position = 0
            self.checksum = b""  # set once `chunks` is exhausted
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
        """Yield the chunks, verifying each one first. Call it only once.

        The file as a whole is known to be intact only when the iterator ends without an error.
        """
        count = total = 0
        while True:
            offset = self._position
            stored_offset, length, crc = _CHUNK.unpack(self._read_exactly(_CHUNK.size))
            if stored_offset != offset or length > CHUNK_MAX:
                raise ImageDamaged(self._path, offset, "invalid chunk header")
            data = self._read_exactly(length)
            if _chunk_crc(offset, data) != crc:
                raise ImageDamaged(self._path, offset, "the chunk is damaged")
            if not length:
                break
            yield data
            count += 1
            total += length
        self._check_trailer(count, total)

    def verify(self) -> bytes:
        """Read and verify the whole file, and return its checksum."""
        for _ in self.chunks():
            pass
        return self.checksum

    def _check_trailer(self, count: int, total: int) -> None:
        offset = self._position
        if _TOTALS.unpack(self._read_exactly(_TOTALS.size)) != (count, total):
            raise ImageDamaged(self._path, offset, "chunks are missing")
        computed = self._hash.digest()
        offset = self._position
        if self._read_exactly(CHECKSUM_BYTES) != computed:
            raise ImageDamaged(self._path, offset, "file checksum mismatch")
        if self._position != self.size:
            raise ImageDamaged(self._path, self._position, "unexpected data after the trailer")
        self.checksum = computed

    def _read_header(self) -> ImageHeader:
        magic, version, length = _PREFIX.unpack(self._read_exactly(_PREFIX.size))
        if magic != _MAGIC or length > _BODY_MAX:
            raise ImageDamaged(self._path, 0, "invalid state image header")
        body = self._read_exactly(length)
        offset = self._position
        if _CRC.unpack(self._read_exactly(_CRC.size))[0] != crc32c(body, crc32c(_PREFIX.pack(magic, version, length))):
            raise ImageDamaged(self._path, offset, "the header is damaged")
        if version != _VERSION:
            raise ImageDamaged(self._path, len(_MAGIC), f"unsupported version {version} (this release reads {_VERSION})")
        try:
            return _decode_header(body)
        except (ValueError, struct.error) as error:
            raise ImageDamaged(self._path, _PREFIX.size, f"unrecognized header ({error})") from error

    def _read_exactly(self, count: int) -> bytes:
        data = self._disk.read(self._fd, count, self._position)
        if len(data) < count:
            raise ImageDamaged(self._path, self._position + len(data), "unexpected end of file")
        self._hash.update(data)
        self._position += count
        return data


class IncomingImage:
    """A file that is received in pieces, in order, from its first byte. Durable pieces survive a restart.

    A directory holds only one such file at a time: other partial files are removed. Not thread-safe.
    """

    def __init__(self, disk: Disk, directory: str, offered: ImageMeta) -> None:
        """Open the partial file of an offered image, and remove others. Raises ValueError for impossible values, OSError."""
        index, term, size, checksum = offered.index, offered.term, offered.size, offered.checksum
        if len(checksum) != CHECKSUM_BYTES or not _SMALLEST <= size <= FILE_MAX or index < 0 or term < 0:
            raise ValueError(f"invalid image offer: {size} bytes, with a checksum of {len(checksum)} bytes")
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
        #: Resume one piece before the end of the file, because a power loss may have torn the last write.
        self._offset = max(0, min(disk.size(self._fd), size) - PIECE_MAX)

    @property
    def offset(self) -> int:
        """The offset of the next piece, or the file's size once it is complete."""
        return self._offset

    @property
    def is_complete(self) -> bool:
        return self._offset == self._size

    def write(self, offset: int, data: bytes) -> int:
        """Write a piece durably if it is the expected one, and return the offset of the next piece.

        Stale and duplicate pieces are ignored. Raises ValueError if the piece is too long or extends beyond the file. Raises
        OSError if the disk is full or has failed; earlier pieces are kept, and the write may be retried.
        """
        if self._fd < 0:
            raise OSError(errno.EBADF, "the state image was completed or abandoned", self._path)
        if len(data) > PIECE_MAX or offset + len(data) > self._size:
            raise ValueError(f"invalid piece of {len(data)} bytes at offset {offset} of a state image of {self._size} bytes")
        if data and offset == self._offset:
            self._disk.write_durable(self._fd, data, offset)
            self._offset += len(data)
        return self._offset

    def complete(self) -> str:
        """Verify the complete file, give it its final name and return its path. Runs in a worker thread.

        After ImageDamaged, the file has been removed and the transfer must start over. After OSError, the file is kept.
        """
        if not self.is_complete:
            raise ValueError(f"{self._offset} of {self._size} bytes are here")
        self.close()
        try:
            with ImageReader(self._disk, self._path) as reader:
                if reader.verify() != self._checksum or reader.size != self._size:
                    raise ImageDamaged(self._path, 0, "found an image that is not the one that was offered")
                header = reader.header
                if self._target != os.path.join(self._directory, file_name(header.index, header.term)):
                    raise ImageDamaged(self._path, 0, "found an image of another index or term")
        except ImageDamaged:
            self.discard()
            raise
        self._disk.rename(self._path, self._target)
        self._path = self._target
        self._disk.sync_directory(self._directory)
        return self._target

    def discard(self) -> None:
        """Remove the file, even if `complete` has already renamed it. Raises OSError."""
        self.close()
        _remove_if_exists(self._disk, self._path)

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
        raise ValueError(f"a header of {len(body)} bytes, or one of its fields, is too large")
    prefix = _PREFIX.pack(_MAGIC, _VERSION, len(body))
    return prefix + body + _CRC.pack(crc32c(body, crc32c(prefix)))


def _decode_header(body: bytes) -> ImageHeader:
    """Decode an image's header. Raises ValueError, struct.error."""
    index, term, membership_index, created_ns = _FIXED.unpack_from(body)
    fields: list[bytes] = []
    offset = _FIXED.size
    for _ in range(4):
        (length,) = _LENGTH.unpack_from(body, offset)
        offset += _LENGTH.size + length
        if offset > len(body):
            raise ValueError("a field goes beyond the header")
        fields.append(body[offset - length : offset])
    if offset != len(body) or membership_index > index:
        raise ValueError("the header is inconsistent")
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


def _remove_if_exists(disk: Disk, path: str) -> None:
    if os.path.basename(path) in disk.list(os.path.dirname(path)):
        disk.remove(path)
