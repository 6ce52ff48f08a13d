"""Validates the fields of public requests, and converts them to those of a session's requests. Every function raises FsError.

Only syntax and sizes are checked here; the core enforces the file system's rules. Every size must be bounded, because an
oversized frame would end a session that other calls share.
"""

from __future__ import annotations

import errno
import re
from functools import reduce
from operator import or_
from typing import Any, Final, NamedTuple

from google.protobuf.timestamp_pb2 import Timestamp

from keelfs.core import receipts
from keelfs.core.entry import SetAttrValid
from keelfs.core.errors import FsError
from keelfs.core.inode import acl
from keelfs.core.listing_position import ListingPosition
from keelfs.core.model import FIRST_COOKIE, SYMLINK_MAX, XATTR_NAME_MAX, XATTR_VALUE_MAX
from keelfs.core.naming import require_name
from keelfs.metaserver.access.caller import RemoteCaller
from keelfs.metaserver.meta_api.replies import ACL_TAGS, NS, PERMISSION_BITS, TIMESTAMP_SECONDS
from keelfs.protocol import wire
from keelfs.protos import meta_pb2 as pb
from keelfs.protos import meta_service_pb2 as api
from keelfs.protos import text_names, wide_times

GROUPS_MAX: Final = 1024
PAGE_MAX: Final = 1024
REQUEST_ID_BYTES_MAX: Final = 128
_DEFAULT_UMASK: Final = 0o022
_NO_ID: Final = 2**32 - 1  # (uid_t) -1
_MODE: Final = re.compile("0?[0-7]{1,4}")
_PERMISSIONS: Final = re.compile("[-rwx]{0,8}")
_PAGE_TOKEN: Final = re.compile("[0-9]{1,19}")
_CORE_TAGS: Final = {public: core for core, public in ACL_TAGS.items()}


class Location(NamedTuple):
    """A path, as `names` relative to the directory `inode`, or to the volume's root if `inode` is 0."""

    inode: int
    names: tuple[bytes, ...]


def location(request: Any, prefix: str = "") -> Location:
    """Parse the request's `path` and `inode` fields, or `new_path` and `new_inode` if `prefix` is "new_"."""
    path = _text(request, f"{prefix}path", wire.PATH_BYTES_MAX, errno.ENAMETOOLONG)
    inode = getattr(request, f"{prefix}inode")
    if not path and not inode:
        raise FsError(errno.EINVAL, f'the request names no file; set {prefix}path, where "/" is the root of the volume')
    names = tuple(filter(None, path.split(b"/")))
    for name in names:
        require_name(name, dots=(errno.EINVAL, errno.EINVAL))
    return Location(inode, names)


def entry(request: Any, prefix: str = "") -> tuple[Location, bytes]:
    """Parse the path of an entry that a call adds or removes. Returns the parent directory and the entry's name."""
    inode, names = location(request, prefix)
    if not names:
        raise FsError(errno.EINVAL, f"{prefix}path must end with the name to add or remove")
    return Location(inode, names[:-1]), names[-1]


def cred(request: Any) -> pb.Cred | None:
    """The user in the field `caller`, or None if that is not set."""
    if not request.HasField("caller"):
        return None
    caller: api.Caller = request.caller
    if not (caller.HasField("uid") and caller.HasField("gid")):
        raise FsError(errno.EINVAL, "caller needs both uid and gid")
    if len(caller.groups) > GROUPS_MAX:
        raise FsError(errno.EINVAL, f"caller has {len(caller.groups)} groups; the limit is {GROUPS_MAX}")
    return pb.Cred(uid=_owner(caller.uid), gid=_owner(caller.gid), groups=caller.groups)


def ticket(request: Any, client: RemoteCaller) -> bytes:
    """Return the ticket that all retries of a change share (core/receipts.py), or b"" if there is no request ID."""
    if not request.request_id:
        return b""
    request_id = _bounded("request_id", request.request_id.encode(), REQUEST_ID_BYTES_MAX, errno.EINVAL)
    # Tokens for different directories may have the same identity, so include the directory to keep their request IDs apart.
    if client.limit is not None:
        request_id = client.limit.path + b"\0" + request_id  # NUL is a safe separator, since no path contains it
    request.DiscardUnknownFields()
    return receipts.ticket(request_id, request.DESCRIPTOR.name.encode() + request.SerializeToString(deterministic=True))


def mode_and_umask(text: str, default: int) -> tuple[int, int]:
    """Return the mode and umask for a new file: the octal mode in `text` with umask 0, or else `default` with umask 022."""
    return (_mode(text), 0) if text else (default, _DEFAULT_UMASK)


def new_attributes(request: api.SetAttrRequest) -> pb.SetAttr:
    """Convert a public SetAttrRequest to a session's SetAttr."""
    change = pb.SetAttr()
    if request.mode:
        change.valid |= SetAttrValid.MODE
        change.mode = _mode(request.mode)
    if request.HasField("uid"):
        change.valid |= SetAttrValid.UID
        change.uid = _owner(request.uid)
    if request.HasField("gid"):
        change.valid |= SetAttrValid.GID
        change.gid = _owner(request.gid)
    if request.HasField("access_time"):
        change.valid |= SetAttrValid.ATIME
        change.atime_s, change.atime_ns = _time(request.access_time)
    if request.HasField("modify_time"):
        change.valid |= SetAttrValid.MTIME
        change.mtime_s, change.mtime_ns = _time(request.modify_time)
    return change


def page(request: api.ReadDirRequest) -> pb.ReadDir:
    """Build the request for a page of a directory, without its position."""
    return pb.ReadDir(limit=min(request.page_size or PAGE_MAX, PAGE_MAX), attrs=request.with_attributes)


def page_position(token: str) -> ListingPosition | None:
    """Decode a page token. Returns None for the first page."""
    if not token:
        return None
    position = ListingPosition.decode(int(token)) if _PAGE_TOKEN.fullmatch(token) else None
    if position is None or not FIRST_COOKIE <= position.after < position.last or position.encode() != int(token):
        raise FsError(errno.EINVAL, "page_token is invalid; use the next_page_token of the previous page")
    return position


def symlink_target(request: api.SymlinkRequest) -> bytes:
    return _text(request, "target", SYMLINK_MAX, errno.ENAMETOOLONG)


def xattr_name(request: api.GetXattrRequest | api.SetXattrRequest | api.RemoveXattrRequest) -> bytes:
    return _text(request, "name", XATTR_NAME_MAX, errno.ERANGE)


def xattr_value(request: api.SetXattrRequest) -> bytes:
    return _bounded("value", request.value, XATTR_VALUE_MAX, errno.E2BIG)


def acl_name(request: api.GetAclRequest | api.SetAclRequest) -> bytes:
    """The extended attribute that holds the selected ACL."""
    return acl.DEFAULT if request.default_acl else acl.ACCESS


def acl_value(request: api.SetAclRequest) -> bytes:
    """Encode an ACL as setfacl(1) does: sorted, and with a mask if it needs one."""
    if len(request.entries) > acl.ENTRIES_MAX:
        raise FsError(errno.E2BIG, f"the ACL has {len(request.entries)} entries; the limit is {acl.ENTRIES_MAX}")
    entries = [_acl_entry(entry) for entry in request.entries]
    tags = {entry.tag for entry in entries}
    if len({(entry.tag, entry.id) for entry in entries}) < len(entries):
        raise FsError(errno.EINVAL, "the ACL has two entries with the same tag and id; merge them")
    if entries and not tags >= {acl.USER_OBJ, acl.GROUP_OBJ, acl.OTHER}:
        raise FsError(errno.EINVAL, "the ACL needs entries for OWNER, OWNING_GROUP and OTHER")
    if tags & {acl.USER, acl.GROUP} and acl.MASK not in tags:
        masked = [entry.perm for entry in entries if entry.tag not in (acl.USER_OBJ, acl.OTHER)]
        entries.append(acl.AclEntry(acl.MASK, reduce(or_, masked)))
    return acl.encode(tuple(sorted(entries, key=lambda entry: (entry.tag, entry.id))))


def _acl_entry(entry: api.AclEntry) -> acl.AclEntry:
    if (tag := _CORE_TAGS.get(entry.tag)) is None:
        raise FsError(errno.EINVAL, "each entry of an ACL needs a tag, such as USER")
    is_named = tag in (acl.USER, acl.GROUP)
    if entry.HasField("id") != is_named:
        raise FsError(errno.EINVAL, "USER and GROUP entries of an ACL need an id, and the others must not have one")
    if not _PERMISSIONS.fullmatch(entry.permissions):
        raise FsError(errno.EINVAL, f'the permissions {entry.permissions[:20]!r} are invalid; use letters as in "r-x"')
    bits = sum(bit for letter, bit in PERMISSION_BITS.items() if letter in entry.permissions)
    return acl.AclEntry(tag, bits, _owner(entry.id)) if is_named else acl.AclEntry(tag, bits)


def _text(request: Any, field: str, bytes_max: int, too_long: int) -> bytes:
    """Return the bytes of a text field, or of its `raw_` variant. `too_long` is the errno for an oversized value."""
    try:
        return _bounded(field, text_names.read(request, field), bytes_max, too_long)
    except ValueError as error:
        raise FsError(errno.EINVAL, str(error)) from error


def _bounded(field: str, value: bytes, bytes_max: int, too_long: int) -> bytes:
    if len(value) > bytes_max:
        raise FsError(too_long, f"{field} has {len(value)} bytes; the limit is {bytes_max}")
    return value


def _mode(text: str) -> int:
    if not _MODE.fullmatch(text):
        raise FsError(errno.EINVAL, f'the mode {text[:20]!r} is invalid; use up to four octal digits, such as "750"')
    return int(text, 8)


def _owner(number: int) -> int:
    if number == _NO_ID:
        raise FsError(errno.EINVAL, f"{number} is not a valid user or group ID")
    return number


def _time(timestamp: Timestamp) -> tuple[int, int]:
    if timestamp.seconds not in TIMESTAMP_SECONDS or not 0 <= timestamp.nanos < NS:
        raise FsError(errno.EINVAL, "a time must be in the years 1 to 9999, with nanos from 0 to 999,999,999")
    return wide_times.split(timestamp.seconds * NS + timestamp.nanos)
