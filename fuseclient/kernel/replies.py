"""Encodes replies and notifications to the kernel. No I/O.

`Replies` holds the cache lifetimes of one mount, packed once. Frequent replies are joined from a few small pieces: the kernel's
struct fuse_attr is the first part of our own attributes (protos/attr_layout.py), and is copied without unpacking.
"""

from __future__ import annotations

import errno
import stat
import struct
from collections.abc import Callable, Sequence
from functools import partial
from operator import itemgetter
from typing import Final, NamedTuple

from keelfs.base.buffers import Buffer
from keelfs.client.attr import Attr, inode_flags_of
from keelfs.client.operations import APPEND_FL, IMMUTABLE_FL, NODUMP_FL, DirItem, LockRange, Opened, StatFs
from keelfs.core.snapshots.namespace import INO_BITS
from keelfs.fuseclient.kernel import protocol as p
from keelfs.protos.attr_layout import JUNCTION, UNCACHED_NAME

_HEADER = p.OUT_HEADER.pack
_OPEN = p.OPEN_OUT.pack
_DIRENT = p.DIRENT.pack
_ENTRY_START = struct.Struct("<IiQQ").pack  # the reply's header and the node id
_NO_ENTRY: Final = bytes(p.ENTRY_OUT_BYTES)
_PADDING: Final = tuple(bytes(-length % p.DIRENT_ALIGN) for length in range(p.DIRENT_ALIGN))
_DOTS: Final = frozenset((b".", b".."))
_ENTRY_BYTES: Final = p.OUT_HEADER_BYTES + p.ENTRY_OUT_BYTES
_ATTR_BYTES: Final = p.OUT_HEADER_BYTES + p.ATTR_OUT_HEAD.size + p.FUSE_ATTR.size
_CREATE_BYTES: Final = _ENTRY_BYTES + p.OPEN_OUT.size
_OPEN_BYTES: Final = p.OUT_HEADER_BYTES + p.OPEN_OUT.size
_STATX_MASK: Final = p.STATX_BASIC_STATS | p.STATX_BTIME
_STATX_FLAGS: Final = IMMUTABLE_FL | APPEND_FL | NODUMP_FL  # STATX_ATTR_* have the same values
_ERRNO_MAX: Final = 511  # the kernel ignores a reply with a larger errno, and the request hangs


class ReaddirPlusReply(NamedTuple):
    """The body of a READDIRPLUS reply, and the entries to which it gives the kernel a reference."""

    body: bytes
    referenced: list[tuple[bytes, Attr]]


def split_seconds(seconds: float) -> tuple[int, int]:
    """Split a duration into whole seconds and nanoseconds. A negative duration becomes 0."""
    nanoseconds = max(0, round(seconds * 1_000_000_000))
    return divmod(nanoseconds, 1_000_000_000)


def error(unique: int, code: int) -> bytes:
    """An error reply. An invalid errno becomes EIO, because the kernel would ignore the reply."""
    if not 0 < code <= _ERRNO_MAX:
        code = errno.EIO
    return _HEADER(p.OUT_HEADER_BYTES, -code, unique)


#: Success without a value; the argument is the request's number.
done: Final[Callable[[int], bytes]] = partial(_HEADER, p.OUT_HEADER_BYTES, 0)


def body(unique: int, value: bytes) -> bytes:
    """The successful reply with this body: a link's target, an attribute's value, a packed struct."""
    return _HEADER(p.OUT_HEADER_BYTES + len(value), 0, unique) + value


def buffers(unique: int, pieces: Sequence[Buffer], size_max: int) -> list[Buffer]:
    """The reply to a READ, as buffers to be written without copying."""
    size = sum(map(len, pieces))
    if size > size_max:
        raise ValueError(f"{size} bytes answer a read of {size_max}")
    return [_HEADER(p.OUT_HEADER_BYTES + size, 0, unique), *pieces]


def opened(unique: int, file: Opened) -> bytes:
    return _HEADER(_OPEN_BYTES, 0, unique) + _OPEN(file.fh, _open_flags(file), file.backing)


def written(unique: int, size: int) -> bytes:
    return body(unique, p.WRITE_OUT.pack(size))


def lock(unique: int, lock_range: LockRange) -> bytes:
    return body(unique, p.LK_OUT.pack(lock_range.first, lock_range.last, lock_range.type, lock_range.pid))


def copied(unique: int, size: int) -> bytes:
    """The reply to COPY_FILE_RANGE_64. Plain COPY_FILE_RANGE is answered like a write."""
    return body(unique, p.COPY_FILE_RANGE_OUT.pack(size))


def length(unique: int, size: int) -> bytes:
    """The reply to a GETXATTR or LISTXATTR that asks only for the length."""
    return body(unique, p.GETXATTR_OUT.pack(size))


def position(unique: int, offset: int) -> bytes:
    return body(unique, p.LSEEK_OUT.pack(offset))


def statfs(unique: int, usage: StatFs) -> bytes:
    packed = p.STATFS_OUT.pack(
        usage.blocks,
        usage.blocks_free,
        usage.blocks_free,
        usage.files,
        usage.files_free,
        usage.block_bytes,
        usage.name_max,
        usage.block_bytes,
    )
    return body(unique, packed)


def directory(items: Sequence[DirItem], size_max: int, ino_mask: int = -1) -> bytes:
    """Encode the body of a READDIR reply, with as many entries as fit.

    `ino_mask` selects the bits of inode numbers that programs see.
    """
    pieces: list[bytes] = []
    free_bytes = size_max
    for name, ino, kind, cookie, _ in items:
        padding = _PADDING[len(name) & 7]
        free_bytes -= 24 + len(name) + len(padding)
        if free_bytes < 0:
            break
        pieces.append(_DIRENT(ino & ino_mask, cookie, len(name), kind) + name + padding)
    return b"".join(pieces)


def _open_flags(file: Opened) -> int:
    flags = 0
    if file.keep_cache:
        flags = p.FOPEN_KEEP_CACHE
    if file.direct_io:
        flags |= p.FOPEN_DIRECT_IO | p.FOPEN_PARALLEL_DIRECT_WRITES
    if file.backing:
        flags |= p.FOPEN_PASSTHROUGH
    if file.cache_listing:
        flags |= p.FOPEN_CACHE_DIR
    return flags


#: Offsets in encoded attributes (protos/attr_layout.py). _TYPE_AT is the byte with the file type and the set-id bits.
#: _GENERATION is the field data_version, which serves as a directory's generation.
_TYPE_AT = 61
_DIRECTORY = 0x40
_GENERATION = slice(112, 120)
#: The offset and the bit of the flag that marks placeholder attributes of an attached volume (client/junctions/routing.py).
_JUNCTION_AT, _JUNCTION = 127, JUNCTION >> 24
_UNCACHED_NAME = UNCACHED_NAME >> 24  # at the same offset
_NO_LIFETIMES = bytes(p.ENTRY_OUT_HEAD.size - 16)
#: The values of the byte at _TYPE_AT for regular files with set-id bits.
_SET_ID = frozenset((stat.S_IFREG | bits) >> 8 for bits in range(0, 0o10000, 0o400) if bits & (stat.S_ISUID | stat.S_ISGID))


def is_file(attr: Attr) -> bool:
    """Whether these are the attributes of a regular file."""
    return attr.raw[_TYPE_AT] & 0xF0 == stat.S_IFREG >> 8


def is_set_id(attr: Attr) -> bool:
    """Whether these are the attributes of a regular file that is set-user-ID or set-group-ID."""
    return attr.raw[_TYPE_AT] in _SET_ID


def identity_of(attr: Attr) -> int:
    """Return an inode's generation and file type as one number, with the type in the lowest four bits.

    The kernel compares both, and the node id, to decide whether a name still refers to the same inode.
    """
    kind = attr.raw[_TYPE_AT] >> 4
    return attr.data_version << 4 | kind if kind == _DIRECTORY >> 4 else kind


def same_entry(unique: int, nodeid: int, identity: int) -> bytes:
    """An uncacheable LOOKUP reply that lets the kernel keep a name. Its attributes are zero except for the file type."""
    attr = bytearray(p.FUSE_ATTR.size)
    attr[_TYPE_AT] = (identity & 0xF) << 4
    return body(unique, p.ENTRY_OUT_HEAD.pack(nodeid, identity >> 4, 0, 0, 0, 0) + attr)


def _with_live_number(raw: bytes) -> bytes:
    """Return the struct fuse_attr of a file in a snapshot, with the inode number that the file has in the live tree.

    This clears the high bits of the number, which identify the snapshot.
    """
    return raw[: INO_BITS // 8].ljust(8, b"\0") + raw[8:88]


class Replies:
    """Encodes the replies that have a cache lifetime.

    Attributes with set-id bits have a lifetime of 0: the kernel grants a program's privileges by its cached mode, and a write
    clears the bits without updating that cache. `set_id` collects the inodes for which such attributes were sent.

    `negative_ttl_s`: for how long the kernel may cache that a name is missing.
    `live_numbers`: programs see the inode numbers that a snapshot's files have in the live tree. Node ids stay as they are.
    """

    def __init__(
        self, *, entry_ttl_s: float, attr_ttl_s: float, negative_ttl_s: float = 0.0, live_numbers: bool = False
    ) -> None:
        self.ino_mask = (1 << INO_BITS) - 1 if live_numbers else -1
        self.on_attr: Callable[[bytes], None] = lambda raw: None  # gets the encoded attributes of each reply
        self._kernel_part: Callable[[bytes], bytes] = _with_live_number if live_numbers else itemgetter(slice(88))
        self.entry_ttl_s = entry_ttl_s
        (entry, entry_nsec), (attr, attr_nsec), (negative, negative_nsec) = map(
            split_seconds, (entry_ttl_s, attr_ttl_s, negative_ttl_s)
        )
        # After the node id come the generation and the lifetimes. Inode numbers are never reused, so the generation is 0 except
        # for directories. A removed directory may be restored from the trash, and without a new generation the kernel would
        # still treat it as removed.
        self._lifetimes: bytes = p.ENTRY_OUT_HEAD.pack(0, 0, entry, attr, entry_nsec, attr_nsec)[16:]
        self._junction_lifetimes: bytes = p.ENTRY_OUT_HEAD.pack(0, 0, entry, 0, entry_nsec, 0)[16:]
        self._entry_rest: bytes = p.ENTRY_OUT_HEAD.pack(0, 0, entry, attr, entry_nsec, attr_nsec)[8:]
        self._set_id_rest: bytes = p.ENTRY_OUT_HEAD.pack(0, 0, entry, 0, entry_nsec, 0)[8:]
        self._attr_head: bytes = p.ATTR_OUT_HEAD.pack(attr, attr_nsec)
        self._statx_head: bytes = p.STATX_OUT_HEAD.pack(attr, attr_nsec)
        self._negative_rest: bytes = p.ENTRY_OUT_HEAD.pack(0, 0, negative, 0, negative_nsec, 0)[8:] + bytes(p.FUSE_ATTR.size)
        self._caches_absence = bool(negative or negative_nsec)
        self.set_id: set[int] = set()

    def entry(self, unique: int, nodeid: int, attr: Attr) -> bytes:
        raw = attr.raw
        return _ENTRY_START(_ENTRY_BYTES, 0, unique, nodeid) + self._rest(raw) + self._fuse_attr(raw)

    def _fuse_attr(self, raw: bytes) -> bytes:
        self.on_attr(raw)
        return self._kernel_part(raw)

    def _rest(self, raw: bytes) -> bytes:
        """The part of an entry between its node id and its attributes."""
        kind = raw[_TYPE_AT]
        if raw[_JUNCTION_AT] & _UNCACHED_NAME:
            return (raw[_GENERATION] if kind & 0xF0 == _DIRECTORY else bytes(8)) + _NO_LIFETIMES
        if kind & 0xF0 == _DIRECTORY:
            return raw[_GENERATION] + (self._junction_lifetimes if raw[_JUNCTION_AT] & _JUNCTION else self._lifetimes)
        if kind in _SET_ID:
            self.set_id.add(int.from_bytes(raw[:8], "little"))
            return self._set_id_rest
        return self._entry_rest

    def absent(self, unique: int) -> bytes:
        """The reply for a name that does not exist: a negative entry if `negative_ttl_s` is set, and otherwise ENOENT."""
        if not self._caches_absence:
            return error(unique, errno.ENOENT)
        return _ENTRY_START(_ENTRY_BYTES, 0, unique, 0) + self._negative_rest

    def attr(self, unique: int, attr: Attr) -> bytes:
        raw = attr.raw
        if raw[_TYPE_AT] in _SET_ID:
            self.set_id.add(attr.ino)
            return _HEADER(_ATTR_BYTES, 0, unique) + bytes(p.ATTR_OUT_HEAD.size) + self._fuse_attr(raw)
        return _HEADER(_ATTR_BYTES, 0, unique) + self._attr_head + self._fuse_attr(raw)

    def statx(self, unique: int, attr: Attr) -> bytes:
        """The reply to STATX. Linux 7.3 and older use only the basic attributes and btime, and drop the inode flags."""
        self.on_attr(attr.raw)
        f = attr.fields
        btime, btime_nsec = divmod(f.btime_ns, 1_000_000_000)
        times = (f.atime_s, f.atime_nsec, btime, btime_nsec, f.ctime_s, f.ctime_nsec, f.mtime_s, f.mtime_nsec)
        device = (f.rdev >> 8 & 0xFFF, f.rdev & 0xFF | f.rdev >> 12 & 0xFFF00)
        flags = inode_flags_of(attr) & _STATX_FLAGS
        basics = (f.nlink, f.uid, f.gid, f.mode & 0xFFFF)
        ino = f.ino & self.ino_mask
        packed = p.STATX.pack(
            _STATX_MASK, f.blksize, flags, *basics, ino, f.size, f.blocks, _STATX_FLAGS, *times, *device, 0, 0
        )
        if is_set_id(attr):
            self.set_id.add(f.ino)
            return body(unique, bytes(p.STATX_OUT_HEAD.size) + packed)
        return body(unique, self._statx_head + packed)

    def created(self, unique: int, nodeid: int, attr: Attr, file: Opened) -> bytes:
        entry = _ENTRY_START(_CREATE_BYTES, 0, unique, nodeid) + self._rest(attr.raw) + self._fuse_attr(attr.raw)
        return entry + _OPEN(file.fh, _open_flags(file), file.backing)

    def directory_plus(self, items: Sequence[DirItem], size_max: int) -> ReaddirPlusReply:
        """The body of a READDIRPLUS reply, with as many entries as fit.

        Entries without attributes, "." and ".." have the node id 0: the kernel lists them without taking a reference.
        """
        pieces: list[bytes] = []
        referenced: list[tuple[bytes, Attr]] = []
        free_bytes = size_max
        for name, ino, kind, cookie, attr in items:
            padding = _PADDING[len(name) & 7]
            free_bytes -= 152 + len(name) + len(padding)
            if free_bytes < 0:
                break
            dirent = _DIRENT(ino & self.ino_mask, cookie, len(name), kind) + name + padding
            if attr is None or name in _DOTS:
                pieces.append(_NO_ENTRY + dirent)
            else:
                raw = attr.raw
                pieces.append(raw[:8] + self._rest(raw) + self._fuse_attr(raw) + dirent)
                referenced.append((name, attr))
        return ReaddirPlusReply(b"".join(pieces), referenced)


def inval_inode(nodeid: int, *, data: bool) -> bytes:
    """Encode an invalidation of an inode's attributes and, with `data`, all its pages. Offset -1 means no pages."""
    return inval_range(nodeid, 0 if data else -1, 0)


def inval_range(nodeid: int, offset: int, length: int) -> bytes:
    """Encode an invalidation of an inode's attributes and a byte range of its pages. Length 0 means up to the end."""
    return _notification(p.Notify.INVAL_INODE, p.NOTIFY_INVAL_INODE_OUT.pack(nodeid, offset, length))


def inval_entry(parent: int, name: bytes, flags: int) -> bytes:
    return _notification(p.Notify.INVAL_ENTRY, p.NOTIFY_INVAL_ENTRY_OUT.pack(parent, len(name), flags) + name + b"\0")


def prune(nodeids: list[int]) -> bytes:
    return _notification(p.Notify.PRUNE, p.NOTIFY_PRUNE_OUT.pack(len(nodeids)) + struct.pack(f"<{len(nodeids)}Q", *nodeids))


def store(nodeid: int, offset: int, length: int) -> bytes:
    """Encode the beginning of a notification that puts data into the page cache. `length` bytes of data must follow."""
    body = p.NOTIFY_STORE_OUT.pack(nodeid, offset, length)
    return p.OUT_HEADER.pack(p.OUT_HEADER_BYTES + len(body) + length, p.Notify.STORE, 0) + body


def store_nothing(nodeid: int) -> bytes:
    """A notification without effect, which gets ENOENT if the kernel does not have the inode."""
    return store(nodeid, 0, 0)


def _notification(kind: p.Notify, body: bytes) -> bytes:
    return p.OUT_HEADER.pack(p.OUT_HEADER_BYTES + len(body), kind, 0) + body
