"""Encodes values as bytes: fixed structs with a version byte, identical on every machine.

Decoding checks length and version and raises CorruptState, so damage is never read as data. Values without a version byte
(symlink targets, attribute values, inline data) are the user's own bytes. extents.py encodes the extents of a chunk.

The inode is the most frequently used value: 91 bytes (99 with extended attributes, 119 with ACLs or flags, 127 with a time
before 1677 or after 2262). Its number is only in the key, and fields that only one file type uses share one place.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from operator import itemgetter
from typing import Any, Final, NamedTuple

from keelfs.core.errors import CorruptState
from keelfs.core.model import Dentry, Ino, Inode, Limits, SessionRecord, SessionTimers, StateSettings, Usage, Volume, inode_from
from keelfs.core.result import Result

VERSION: Final = 1
#: The initial format of a state (keys.FORMAT, cluster/formats.py).
FORMAT_VERSION: Final = 10
MARK: Final = b"\x01"

_NS: Final = 1_000_000_000
_TYPE: Final = 0o170000
_REG: Final = 0o100000
_DIR: Final = 0o040000

# Fields: encoding version, mode, uid, gid, nlink, size, volume, parent, the type-specific field, atime, mtime, ctime, btime,
# version, data_version.
_INODE: Final = struct.Struct(">BHIIIQIQQqqqqQQ")
_INODE_XATTR: Final = struct.Struct(">BHIIIQIQQqqqqQQII")
_INODE_FULL: Final = struct.Struct(">BHIIIQIQQqqqqQQIIQQI")
#: This layout stores atime and mtime as seconds and nanoseconds, because 64 bits of nanoseconds overflow in 2262. The remaining
#: fields are in the order of Inode.
_INODE_WIDE: Final = struct.Struct(">BHIIIQIQQqIqIqqQQIQQII")
_INODE_BYTES: Final = _INODE.size
_INODE_XATTR_BYTES: Final = _INODE_XATTR.size
_INODE_FULL_BYTES: Final = _INODE_FULL.size
_PARENT_AT: Final = struct.calcsize(">BHIIIQI")
_VERSION_AT: Final = struct.calcsize(">BHIIIQIQQqqqq")
_WIDE_VERSION_AT: Final = struct.calcsize(">BHIIIQIQQqIqIqq")
_NO_RARE_FIELDS: Final = (0, 0, 0, 0, 0)
_inode_pack: Final = _INODE.pack
_inode_unpack: Final = _INODE.unpack

_DENTRY_SHORT: Final = struct.Struct(">BQI")
_DENTRY_LONG: Final = struct.Struct(">BQQ")
_LISTING: Final = struct.Struct(">BQ")
#: The upper four bits of a directory entry's first byte: 1 if the cookie has 4 bytes (or is absent, as in a listing), 2 if it
#: has 8.
_SHORT: Final = 0x10
_LONG: Final = 0x20

_COUNTER: Final = struct.Struct(">BQ")
_U64: Final = struct.Struct(">Q")
_COUNT: Final = struct.Struct(">BI")
_ACKED: Final = struct.Struct(">BQIIQQ")
_ACKED_NUMBERED: Final = struct.Struct(_ACKED.format + "Q")  # only after a numbered change
_DELETE_QUEUE: Final = struct.Struct(">BIIq")
#: The fields of Usage, then those of StateSettings.
_LEDGER: Final = struct.Struct(">BQQQQI?IQ")
_LEDGER_ACL_AT: Final = struct.calcsize(">BQQQQI")
_TRASH: Final = struct.Struct(">BQI")
_ACL: Final = struct.Struct(">BIQ")
_PAIR: Final = struct.Struct(">QQ")
_LOCK_WAIT: Final = struct.Struct(">BQBQ")
_CLONE: Final = struct.Struct(">BIQQQ")
_NAMES: Final = struct.Struct(">BIQ")
_BACKLOG: Final = struct.Struct(">BQ?")
_ACCOUNT: Final = struct.Struct(">BQQQQIq")
_ACCOUNT_BYTES: Final = _ACCOUNT.size
_account_pack: Final = _ACCOUNT.pack
_account_unpack: Final = _ACCOUNT.unpack
#: An account with limits adds the fields of Limits, the time since which a soft limit has been exceeded, and whether the limits
#: are the defaults.
_ACCOUNT_LIMITED: Final = struct.Struct(">BQQQQIqQQQQIQQqB")
#: Either kind of account ends with `repeated` and `unnamed`, unless both are zero. The repeated bytes have 128 bits, because
#: they follow a file's growth before all its directories were charged, which is what an overflow would stop.
_ACCOUNT_END: Final = struct.Struct(">16sQQQ")
_ZERO: Final = Usage(0, 0)


class DeleteQueueEntry(NamedTuple):
    """A slice in the delete queue."""

    size: int
    volume: int
    queued_ns: int


class Acked(NamedTuple):
    """The part of a session's state that every operation reads.

    - `seq`: results up to this seq were acknowledged and deleted.
    - `volume`: the only volume whose inodes the session may use.
    - `dormant`: see SessionRecord.
    - `journaled`: the seq of the last journaled change that took effect. While the session is being deleted, this field holds
      the seq of the last deleted result instead.
    - `leased_until`: the version of the last journaled change that was not late. Up to this version, no other session had
      changed anything that the journal's leases cover.
    - `last_change`: the number of the last journaled change that took effect (Item.last_change).
    """

    seq: int
    volume: int
    dormant: int = 0
    journaled: int = 0
    leased_until: int = 0
    last_change: int = 0


class Ledger(NamedTuple):
    """A volume's usage and settings: one value, because every create needs both."""

    usage: Usage
    settings: StateSettings


class Trash(NamedTuple):
    """The directory `.trash` of a volume, and for how many days it keeps removed files."""

    ino: int
    days: int


class AclRecord(NamedTuple):
    """An ACL of a volume, with its reference count."""

    volume: int
    uses: int
    value: bytes


class AccountRecord(NamedTuple):
    """The usage and limits of a directory, user or group (accounting.py)."""

    parent: int  # directories only: the parent directory
    bytes: int
    files: int
    dirs: int
    limits: Limits | None
    since_ns: int  # the time since which a soft limit has been exceeded; 0 if none is exceeded
    inherited: bool  # the limits are the volume's defaults
    height: int = 0  # directories only: an upper bound of the depth of the subtree
    # For directories only: the time of day at which the directory was moved into its current parent, or 0 if it was created
    # there.
    moved_ns: int = 0
    repeated: Usage = _ZERO  # the part of `bytes` and `files` that counts a file a second time (space/links.py)
    unnamed: Usage = _ZERO  # removed files that are open (space/unnamed.py); they are not in `bytes` and `files`


class ChargedNames(NamedTuple):
    """The number of names that a file has in one directory, and the bytes that the directory is charged for the file."""

    number: int
    bytes: int


class LoadRecord(NamedTuple):
    """The progress of loading a volume from a dump. The dump's node n gets the inode number `first_ino` + n."""

    dump: str  # identifies the dump
    first_ino: int
    nodes_max: int  # how many inode numbers are reserved
    nodes: int  # loaded so far
    batches: int
    origins: tuple[tuple[int, int], ...]  # an origin's number in the dump and in this cluster


class CloneRecord(NamedTuple):
    """An unfinished clone, which has no name yet (ops/grow_clone.py)."""

    volume: int
    first: int  # the inode number of the clone's root; its other inodes follow consecutively
    numbers: int  # how many inode numbers are reserved
    used: int  # how many of the reserved numbers are in use


class LockWait(NamedTuple):
    """A waiting lock request: the inode, the kind of lock, and the lock owner within the session."""

    ino: int
    kind: int
    owner: int


def _unpack(layout: struct.Struct, value: bytes, record_name: str) -> tuple[int, ...]:
    """Return the fields after the version byte. Raises CorruptState if the length or the version is wrong."""
    if len(value) != layout.size or value[0] != VERSION:
        raise _corrupt(record_name, value)
    return layout.unpack(value)[1:]


def _corrupt(record_name: str, value: bytes) -> CorruptState:
    return CorruptState(f"{record_name}: {len(value)} bytes that start with {value[:16].hex()}")


# --- inode ------------------------------------------------------------------------------------------------------------


#: A cache of recently encoded inodes and their encodings, by inode number. An operation encodes an inode once for the state and
#: again for its result, and the next operation often decodes the same directory. Lookups compare by identity, which is
#: cheapest. Nodes evict at different times, so a cached inode must equal the result of decoding its value, or replicas would
#: diverge. See _encode_inode for the fields that must be 0.
_RECENT: Final[dict[int, tuple[Inode, bytes]]] = {}
_RECENT_MAX: Final = 1000


def encode_inode(inode: Inode) -> bytes:
    cached = _RECENT.get(inode[0])
    if cached is not None and cached[0] is inode:
        return cached[1]
    if len(_RECENT) >= _RECENT_MAX:
        _RECENT.clear()
    value = _encode_inode(inode)
    _RECENT[inode[0]] = inode, value
    return value


def _encode_inode(inode: Inode) -> bytes:
    """Encode an inode.

    Only one of rdev, allocated and next_cookie is stored, depending on the file type; the other two must be 0. The rare fields
    come last, and are omitted if they are 0: the length of the extended attributes' names, their total length, the ACLs, and
    the flags.
    """
    # Fields are accessed by position here and in decode_inode, because access by name would double the time. test_core_codec.py
    # checks the order.
    (_, mode, uid, gid, nlink, size, volume, parent, rdev, allocated, cookie, at, mt, ct, bt, version, data) = inode[:17]
    by_type = allocated or cookie or rdev
    rare = inode[17:]
    fixed = (VERSION, mode, uid, gid, nlink, size, volume, parent, by_type, at, mt, ct, bt, version, data)
    try:
        if rare == _NO_RARE_FIELDS:
            return _inode_pack(*fixed)
        xattrs, acl, default_acl, flags, attributes = rare
        if acl or default_acl or flags:
            return _INODE_FULL.pack(*fixed, xattrs, attributes, acl, default_acl, flags)
        return _INODE_XATTR.pack(*fixed, xattrs, attributes)
    except struct.error:  # a time is out of range; any other packing error recurs on the next line
        return _INODE_WIDE.pack(*fixed[:9], *divmod(at, _NS), *divmod(mt, _NS), *fixed[11:], *rare)


def decode_inode(ino: int, value: bytes) -> Inode:
    cached = _RECENT.get(ino)
    return cached[0] if cached is not None and cached[1] is value else _decode_inode(ino, value)


def _decode_inode(ino: int, value: bytes) -> Inode:
    rare: Sequence[int] = _NO_RARE_FIELDS
    if len(value) == _INODE_BYTES:
        tag, mode, uid, gid, nlink, size, volume, parent, by_type, at, mt, ct, bt, version, data = _inode_unpack(value)
    elif len(value) in (_INODE_XATTR_BYTES, _INODE_FULL_BYTES):
        layout = _INODE_XATTR if len(value) == _INODE_XATTR_BYTES else _INODE_FULL
        tag, mode, uid, gid, nlink, size, volume, parent, by_type, at, mt, ct, bt, version, data, *tail = layout.unpack(value)
        xattrs, attributes, acl, default_acl, flags = (*tail, 0, 0, 0)[: len(_NO_RARE_FIELDS)]
        rare = (xattrs, acl, default_acl, flags, attributes)
    elif len(value) == _INODE_WIDE.size:
        fields = _INODE_WIDE.unpack(value)
        tag, mode, uid, gid, nlink, size, volume, parent, by_type, at_s, at, mt_s, mt, ct, bt, version, data, *rare = fields
        if max(at, mt) >= _NS:
            raise _corrupt(f"inode {ino}", value)
        at, mt = at_s * _NS + at, mt_s * _NS + mt
    else:
        raise _corrupt(f"inode {ino}", value)
    if tag != VERSION:
        raise _corrupt(f"inode {ino}", value)
    kind = mode & _TYPE
    if kind == _REG:
        return Inode(Ino(ino), mode, uid, gid, nlink, size, volume, parent, 0, by_type, 0, at, mt, ct, bt, version, data, *rare)
    if kind == _DIR:
        return Inode(Ino(ino), mode, uid, gid, nlink, size, volume, parent, 0, 0, by_type, at, mt, ct, bt, version, data, *rare)
    return Inode(Ino(ino), mode, uid, gid, nlink, size, volume, parent, by_type, 0, 0, at, mt, ct, bt, version, data, *rare)


#: `_file_unpack` unpacks the concatenation of a regular file's key, its value in the short form, and a zero byte.
#: `_file_fields` reorders the result into Inode's fields, and uses the zero (index -1) for fields that the short form lacks.
_file_unpack: Final = struct.Struct(f">xQx{_INODE.format[2:]}B").unpack
_FILE_INDEXES: Final = (*range(8), -1, 8, -1, *range(9, 15), *[-1] * len(_NO_RARE_FIELDS))
_file_fields: Final[Callable[[tuple[int, ...]], Any]] = itemgetter(*_FILE_INDEXES)


def decode_inodes(keys: Iterable[bytes], values: Iterable[bytes | None]) -> list[Inode]:
    """Decode many inodes, with a fast path for regular files. Raises CorruptState for a missing value."""
    return [
        inode_from(_file_fields(_file_unpack(key + value + b"\0")))
        if value and len(value) == _INODE_BYTES and value[0] == VERSION and value[1] >> 4 == _REG >> 12
        else _decode_inode(int.from_bytes(key[1:]), value or b"")
        for key, value in zip(keys, values, strict=True)
    ]


def inode_version(value: bytes) -> int:
    """Return the version of an encoded inode without validating it, which takes a tenth of the time of decoding."""
    offset = _WIDE_VERSION_AT if len(value) == _INODE_WIDE.size else _VERSION_AT
    return int.from_bytes(value[offset : offset + 8])


def inode_is_plain(value: bytes) -> bool:
    """Whether an encoded inode has the short form, without attributes, ACLs or flags. Validates nothing."""
    return len(value) == _INODE_BYTES


def inode_parent(value: bytes) -> int:
    """Return the parent of an encoded inode without validating it."""
    return int.from_bytes(value[_PARENT_AT : _PARENT_AT + 8])


def with_parent(value: bytes, parent: int) -> bytes:
    """Return a copy of an encoded inode with its parent replaced."""
    return value[:_PARENT_AT] + _U64.pack(parent) + value[_PARENT_AT + _U64.size :]


# --- entries ----------------------------------------------------------------------------------------------------------


def encode_dentry(ino: int, kind: int, cookie: int) -> bytes:
    if cookie <= 0xFFFFFFFF:
        return _DENTRY_SHORT.pack(_SHORT | kind, ino, cookie)
    return _DENTRY_LONG.pack(_LONG | kind, ino, cookie)


def decode_dentry(value: bytes) -> Dentry:
    if len(value) == _DENTRY_SHORT.size:
        tag, ino, cookie = _DENTRY_SHORT.unpack(value)
        if tag & 0xF0 == _SHORT:
            return Dentry(ino, tag & 15, cookie)
    elif len(value) == _DENTRY_LONG.size:
        tag, ino, cookie = _DENTRY_LONG.unpack(value)
        if tag & 0xF0 == _LONG:
            return Dentry(ino, tag & 15, cookie)
    raise _corrupt("entry", value)


def encode_listing(ino: int, kind: int, name: bytes) -> bytes:
    return _LISTING.pack(_SHORT | kind, ino) + name


def decode_listing(value: bytes) -> tuple[Ino, int, bytes]:
    """Decode a listing's value into inode number, type and name."""
    if len(value) <= _LISTING.size or value[0] & 0xF0 != _SHORT:
        raise _corrupt("listing", value)
    tag, ino = _LISTING.unpack_from(value)
    return ino, tag & 15, value[9:]


#: Extracts the name from a listing's value without validating it.
listed_name: Final[Callable[[bytes], bytes]] = itemgetter(slice(_LISTING.size, None))


def entry_ino(value: bytes) -> int:
    """Return the inode number in a DENTRY or LISTING value."""
    return int.from_bytes(value[1:9])


def entry_type(value: bytes) -> int:
    """Return the file type in a DENTRY or LISTING value."""
    return value[0] & 15


def with_entry_ino(value: bytes, ino: int) -> bytes:
    return value[:1] + _U64.pack(ino) + value[9:]


# --- numbers ----------------------------------------------------------------------------------------------------------


def encode_counter(number: int) -> bytes:
    return _COUNTER.pack(VERSION, number)


def decode_counter(value: bytes) -> int:
    if len(value) != _COUNTER.size or value[0] != VERSION:
        raise _corrupt("counter", value)
    number: int = _U64.unpack_from(value, 1)[0]
    return number


def encode_count(count: int) -> bytes:
    return _COUNT.pack(VERSION, count)


def decode_count(value: bytes) -> int:
    return _unpack(_COUNT, value, "count")[0]


def encode_names(number: int, charged: int) -> bytes:
    return _NAMES.pack(VERSION, number, charged)


def decode_names(value: bytes) -> ChargedNames:
    return ChargedNames._make(_unpack(_NAMES, value, "names in a directory"))


def encode_backlog(after: int, *, again: bool) -> bytes:
    return _BACKLOG.pack(VERSION, after, again)


def decode_backlog(value: bytes) -> tuple[int, bool]:
    """Decode a backlog: the last directory charged in the current pass, and whether the file has changed during that pass."""
    after, again = _unpack(_BACKLOG, value, "backlog")
    return after, bool(again)


def encode_acked(
    seq: int, volume: int, dormant: int = 0, journaled: int = 0, leased_until: int = 0, last_change: int = 0
) -> bytes:
    if last_change:
        return _ACKED_NUMBERED.pack(VERSION, seq, volume, dormant, journaled, leased_until, last_change)
    return _ACKED.pack(VERSION, seq, volume, dormant, journaled, leased_until)


@lru_cache(1024)  # a session's operations read the same value many times
def decode_acked(value: bytes) -> Acked:
    return Acked(*_unpack(_ACKED_NUMBERED if len(value) == _ACKED_NUMBERED.size else _ACKED, value, "acknowledged seq"))


def encode_pending_deletion(size: int, volume: int, queued_ns: int) -> bytes:
    return _DELETE_QUEUE.pack(VERSION, size, volume, queued_ns)


def decode_pending_deletion(value: bytes) -> DeleteQueueEntry:
    return DeleteQueueEntry._make(_unpack(_DELETE_QUEUE, value, "delete queue"))


def encode_ledger(ledger: Ledger) -> bytes:
    return encode_ledger_of(*ledger.usage, ledger.settings)


def encode_ledger_of(used: int, inodes: int, settings: StateSettings) -> bytes:
    return _LEDGER.pack(VERSION, used, inodes, *settings)


def decode_ledger(value: bytes) -> Ledger:
    used, inodes, settings = ledger_fields(value)
    return Ledger(Usage(used, inodes), settings)


def ledger_fields(value: bytes) -> tuple[int, int, StateSettings]:
    """Decode a ledger into its used bytes, its number of inodes, and its settings."""
    if len(value) != _LEDGER.size or value[0] != VERSION or value[_LEDGER_ACL_AT] > 1:
        raise _corrupt("ledger", value)
    fields = _LEDGER.unpack(value)
    return fields[1], fields[2], _settings(fields[3:])


_settings: Final = lru_cache(1024)(StateSettings._make)  # every log entry reads the settings, and they rarely change


def encode_trash(ino: int, days: int) -> bytes:
    return _TRASH.pack(VERSION, ino, days)


@lru_cache(1024)  # every new name and every removal reads it
def decode_trash(value: bytes) -> Trash:
    return Trash._make(_unpack(_TRASH, value, "trash"))


def encode_acl(volume: int, uses: int, value: bytes) -> bytes:
    return _ACL.pack(VERSION, volume, uses) + value


def decode_acl(value: bytes) -> AclRecord:
    if len(value) <= _ACL.size or value[0] != VERSION:
        raise _corrupt("access control list", value)
    _, volume, uses = _ACL.unpack_from(value)
    return AclRecord(volume, uses, value[_ACL.size :])


def encode_ranges(ranges: list[tuple[int, int]]) -> bytes:
    """Encode pairs of numbers in the order given, such as the first and last number of each range."""
    return bytes((VERSION,)) + b"".join([_PAIR.pack(*pair) for pair in ranges])


def decode_ranges(value: bytes) -> list[tuple[int, int]]:
    if len(value) % _PAIR.size != 1 or value[0] != VERSION:
        raise _corrupt("allocation", value)
    return list(_PAIR.iter_unpack(memoryview(value)[1:]))


def without_first(value: bytes, number: int, count: int = 1) -> bytes | None:
    """Remove `count` numbers, starting at `number`, from the front of the encoded ranges, and return the new encoding.

    Returns None unless the first range starts at `number` and has more than `count` numbers.
    """
    if len(value) % _PAIR.size != 1 or len(value) == 1 or value[0] != VERSION:
        return None
    first, last = _PAIR.unpack_from(value, 1)
    return _COUNTER.pack(VERSION, first + count) + value[_COUNTER.size :] if first == number <= last - count else None


def last_range(value: bytes) -> tuple[int, int]:
    """Decode only the last of the encoded ranges. Raises CorruptState if there is none."""
    if len(value) % _PAIR.size != 1 or len(value) == 1 or value[0] != VERSION:
        raise _corrupt("allocation", value)
    first, last = _PAIR.unpack_from(value, len(value) - _PAIR.size)
    return first, last


def encode_lock_wait(wait: LockWait) -> bytes:
    return _LOCK_WAIT.pack(VERSION, *wait)


def decode_lock_wait(value: bytes) -> LockWait:
    return LockWait._make(_unpack(_LOCK_WAIT, value, "waiting lock request"))


def encode_clone(clone: CloneRecord) -> bytes:
    return _CLONE.pack(VERSION, *clone)


def decode_clone(value: bytes) -> CloneRecord:
    return CloneRecord._make(_unpack(_CLONE, value, "unfinished clone"))


def encode_usage(parent: int, used: int, files: int, dirs: int, height: int, moved_ns: int = 0) -> bytes:
    """Encode an account that has no limits."""
    return _account_pack(VERSION, parent, used, files, dirs, height, moved_ns)


def encode_account(account: AccountRecord) -> bytes:
    parent, used, files, dirs, limits, since_ns, inherited, height, moved_ns, repeated, unnamed = account
    end = b"" if repeated == unnamed == _ZERO else _ACCOUNT_END.pack(repeated.bytes.to_bytes(16), repeated.inodes, *unnamed)
    if limits is None:
        return encode_usage(parent, used, files, dirs, height, moved_ns) + end
    return _ACCOUNT_LIMITED.pack(VERSION, parent, used, files, dirs, height, moved_ns, *limits, since_ns, inherited) + end


def parent_of_account(value: bytes) -> int:
    """Like `decode_account(value).parent`, in a fraction of the time."""
    if len(value) not in (_ACCOUNT_BYTES, _ACCOUNT_LIMITED.size) or value[0] != VERSION:
        return decode_account(value).parent
    return int.from_bytes(value[1:9])


def decode_account(value: bytes) -> AccountRecord:
    parent, used, files, dirs, height, moved_ns, limits, since_ns, inherited, repeated, unnamed = account_fields(value)
    fields = (parent, used, files, dirs, limits, since_ns, inherited, height, moved_ns, repeated, unnamed)
    return tuple.__new__(AccountRecord, fields)  # faster


#: The fields of an AccountRecord in the order in which they are stored: `height` and `moved_ns` follow `dirs`.
AccountFields = tuple[int, int, int, int, int, int, Limits | None, int, bool, Usage, Usage]


def account_fields(value: bytes) -> AccountFields:
    if len(value) == _ACCOUNT_BYTES and value[0] == VERSION:
        return _account_unpack(value)[1:] + (None, 0, False, _ZERO, _ZERO)  # noqa: RUF005  # faster than unpacking
    if (start := len(value) - _ACCOUNT_END.size) in (_ACCOUNT_BYTES, _ACCOUNT_LIMITED.size):
        repeated_bytes, repeated_files, *unnamed = _ACCOUNT_END.unpack_from(value, start)
        return (*account_fields(value[:start])[:9], Usage(int.from_bytes(repeated_bytes), repeated_files), Usage(*unnamed))
    parent, used, files, dirs, height, moved_ns, *limits, since_ns, inherited = _unpack(_ACCOUNT_LIMITED, value, "account")
    return parent, used, files, dirs, height, moved_ns, Limits(*limits), since_ns, bool(inherited), _ZERO, _ZERO


# --- records with text ------------------------------------------------------------------------------------------------


_SESSION: Final = struct.Struct(">BIQq?HH")
_SESSION_TIMERS: Final = struct.Struct(">IIq")
_VOLUME: Final = struct.Struct(">BBQqHI")
_DESTROYED: Final = 1
_LOADING: Final = 2
_AWAY: Final = 3
_LOAD: Final = struct.Struct(">BQQQQHH")
_LOAD_ORIGIN: Final = struct.Struct(">HH")


def encode_session(session: SessionRecord) -> bytes:
    """Encode a session without its number, which is in the key, and without `acked_seq`, which has its own key.

    The byte 0xff, which never occurs in UTF-8, separates the client's name from the identity. The timers come last, and only
    if one is set.
    """
    client = session.client.encode() + (b"\xff" + session.identity.encode() if session.identity else b"")
    fixed = session.volume, session.root, session.opened_index, session.stateless
    timers = _SESSION_TIMERS.pack(*session.timers) if any(session.timers) else b""
    return _SESSION.pack(VERSION, *fixed, len(session.secret), len(client)) + session.secret + client + timers


def root_of_session(value: bytes) -> tuple[int, int]:
    """Return a session's volume and root without decoding the rest, or (0, 0) if the record is truncated."""
    return _SESSION.unpack_from(value)[1:3] if len(value) >= _SESSION.size else (0, 0)


def decode_session(number: int, value: bytes, acked_seq: int) -> SessionRecord:
    timers = SessionTimers()
    end = _SESSION.size + sum(_SESSION.unpack_from(value)[-2:]) if len(value) >= _SESSION.size else len(value)
    if len(value) == end + _SESSION_TIMERS.size and any(value[end:]):
        value, timers = value[:end], SessionTimers._make(_SESSION_TIMERS.unpack_from(value, end))
    (volume, root, opened_index, stateless), (secret, names) = _unpack_with_strings(_SESSION, value, f"session {number}")
    client, _, identity = names.partition(b"\xff")
    return SessionRecord(
        number, volume, Ino(root), secret, _text(client), opened_index, acked_seq, _text(identity), 0, bool(stateless), timers
    )


def encode_volume(volume: Volume) -> bytes:
    name, settings = volume.name.encode(), volume.settings_json.encode()
    state = _AWAY if volume.away else _DESTROYED if volume.destroyed else _LOADING if volume.loading else 0
    head = _VOLUME.pack(VERSION, state, volume.root, volume.created_ns, len(name), len(settings))
    return head + name + settings


def decode_volume(number: int, value: bytes) -> Volume:
    (state, root, created_ns), (name, settings) = _unpack_with_strings(_VOLUME, value, f"volume {number}")
    states = state == _DESTROYED, state == _LOADING, state == _AWAY
    return Volume(number, _text(name), Ino(root), _text(settings), created_ns, *states)


def encode_load(load: LoadRecord) -> bytes:
    dump = load.dump.encode()
    head = _LOAD.pack(VERSION, load.first_ino, load.nodes_max, load.nodes, load.batches, len(dump), len(load.origins))
    return head + dump + b"".join([_LOAD_ORIGIN.pack(*origin) for origin in load.origins])


def decode_load(value: bytes) -> LoadRecord:
    if len(value) < _LOAD.size or value[0] != VERSION:
        raise _corrupt("load", value)
    _, first_ino, nodes_max, nodes, batches, dump_length, origin_count = _LOAD.unpack_from(value)
    start = _LOAD.size + dump_length
    if len(value) != start + origin_count * _LOAD_ORIGIN.size:
        raise _corrupt("load", value)
    origins = tuple([(old, new) for old, new in _LOAD_ORIGIN.iter_unpack(value[start:])])
    return LoadRecord(_text(value[_LOAD.size : start]), first_ino, nodes_max, nodes, batches, origins)


def _unpack_with_strings(layout: struct.Struct, value: bytes, record_name: str) -> tuple[tuple[int, ...], tuple[bytes, bytes]]:
    """Unpack a struct that ends with two lengths and is followed by two byte strings of those lengths.

    Returns the fields between the version byte and the lengths, and the two strings.
    """
    if len(value) < layout.size or value[0] != VERSION:
        raise _corrupt(record_name, value)
    *fields, first_length, second_length = layout.unpack_from(value)
    start = layout.size
    if len(value) != start + first_length + second_length:
        raise _corrupt(record_name, value)
    return tuple(fields[1:]), (value[start : start + first_length], value[start + first_length :])


def _text(raw: bytes) -> str:
    try:
        return raw.decode()
    except UnicodeDecodeError as error:
        raise CorruptState(f"text that is not UTF-8: {raw[:32]!r}") from error


# --- result -----------------------------------------------------------------------------------------------------------

# A result is a presence mask, then the present fields in this order. An inode is its number, a length, and its value.
_HEAD: Final = struct.Struct(">BH")
_ERRNO: Final = struct.Struct(">I")
_DETAIL_LENGTH: Final = struct.Struct(">H")
_INO: Final = struct.Struct(">QB")
_NUMBERS: Final = struct.Struct(">QQ")
_INODE_FIELDS: Final = (1, 2, 4, 8)
_HAS_ERROR: Final = 16
_HAS_NUMBERS: Final = 32
_EXISTED: Final = 64
_HAS_DETAIL: Final = 128
_ino_pack: Final = _INO.pack


def encode_result(result: Result) -> bytes:
    """Encode a result.

    A refusal is stored without its message. Otherwise a release that rewords a message would write different bytes than nodes
    that run another release.
    """
    errno, detail, inode, parent, parent2, other, existed, first, count = result[:9]
    if errno:
        return _HEAD.pack(VERSION, _HAS_ERROR) + _ERRNO.pack(errno)
    mask = _EXISTED if existed else 0
    body = b""
    bit = 1
    for result_inode in (inode, parent, parent2, other):
        if result_inode is not None:
            value = encode_inode(result_inode)
            body += _ino_pack(result_inode[0], len(value)) + value
            mask |= bit
        bit <<= 1
    if first or count:
        mask |= _HAS_NUMBERS
        body += _NUMBERS.pack(first, count)
    if detail:
        mask |= _HAS_DETAIL
        body += _DETAIL_LENGTH.pack(len(text := detail.encode())) + text
    return _HEAD.pack(VERSION, mask) + body


def decode_result(value: bytes) -> Result:
    try:
        return _decode_result(value)
    except (struct.error, IndexError, UnicodeDecodeError) as error:
        raise _corrupt("result", value) from error


def _decode_result(value: bytes) -> Result:
    version, mask = _HEAD.unpack_from(value)
    offset = _HEAD.size
    if version != VERSION:
        raise _corrupt("result", value)
    if mask & _HAS_ERROR:
        return Result(_ERRNO.unpack(value[offset:])[0])
    inodes: list[Inode | None] = []
    for bit in _INODE_FIELDS:
        if not mask & bit:
            inodes.append(None)
            continue
        ino, length = _INO.unpack_from(value, offset)
        offset += _INO.size
        inodes.append(decode_inode(ino, value[offset : offset + length]))
        offset += length
    first = count = 0
    if mask & _HAS_NUMBERS:
        first, count = _NUMBERS.unpack_from(value, offset)
        offset += _NUMBERS.size
    detail = ""
    if mask & _HAS_DETAIL:
        detail = value[offset + _DETAIL_LENGTH.size :].decode()
        offset += _DETAIL_LENGTH.size + _DETAIL_LENGTH.unpack_from(value, offset)[0]
    if offset != len(value):
        raise _corrupt("result", value)
    inode, parent, parent2, other = inodes
    return Result(0, detail, inode, parent, parent2, other, bool(mask & _EXISTED), first, count)
