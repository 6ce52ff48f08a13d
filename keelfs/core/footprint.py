"""The footprint of a request: the inodes that it reads or changes, and the most that it can add to a quota.

The leader uses it to find the leases in a request's way. A mount uses it to decide whether its leases cover a request.
"""

from __future__ import annotations

import hashlib
import stat
from collections.abc import Callable
from functools import wraps
from typing import Any, Final, NamedTuple, TypeVar, cast

from keelfs.core import codec, keys
from keelfs.core.data.extents import EXTENT_CHARGE
from keelfs.core.declaration import ByName, ByNumber, Does, Leased
from keelfs.core.entry import RENAME_EXCHANGE, STEPS_MAX, SetAttrValid
from keelfs.core.inode import acl
from keelfs.core.inode.usage import bytes_of
from keelfs.core.model import NAME_MAX, Dentry, Inode
from keelfs.core.operations import REQUESTS, STEPS, changes_that, changes_with, requests_with
from keelfs.core.ops.repack import CHUNKS_MAX
from keelfs.core.tree import directory
from keelfs.core.txn import ReadTxn

#: Under a quota, a mount's unanswered changes cost at most this much. The leader keeps that headroom free for each holder.
WINDOW_BYTES: Final = 64 << 20
#: Every change costs at least this much, which covers rounding and the directories that the trash may need.
CHANGE_BYTES: Final = 16 << 10
CHANGE_INODES: Final = 3
WINDOW_CHANGES: Final = WINDOW_BYTES // CHANGE_BYTES
#: No lease covers a file with more names, or a directory that is deeper. Their changes take the service too long for a recall.
LEASED_NAMES_MAX: Final = 32
LEASED_DEPTH_MAX: Final = 128
#: A larger directory gets a partial lease.
WHOLE_ENTRIES_MAX: Final = 1024
#: An owner is a uid, or GROUP + a gid.
GROUP: Final = 1 << 32
#: Changes that replace attribute values.
REPLACING: Final = changes_that(Does.SET_ATTRIBUTES)
_MODE, _UID, _GID = int(SetAttrValid.MODE), int(SetAttrValid.UID), int(SetAttrValid.GID)
_CONTENTS: Final = int(SetAttrValid.SIZE | SetAttrValid.MTIME | SetAttrValid.MTIME_NOW)


class FootprintFields(NamedTuple):
    """Fields of a request's message. `names` are those that may exist already; each belongs to the parent at its position."""

    inodes: tuple[str, ...] = ()
    parents: tuple[str, ...] = ()
    names: tuple[str, ...] = ()


def _fields(uses: tuple[ByNumber | ByName, ...]) -> FootprintFields:
    named = [use for use in uses if isinstance(use, ByName)]
    return FootprintFields(
        inodes=tuple(use.field for use in uses if isinstance(use, ByNumber)),
        parents=tuple(use.field for use in named),
        names=tuple(use.existing for use in named if use.existing),
    )


_UNRELATED: Final = requests_with(Leased.UNRELATED) | requests_with(Leased.OVERTAKES)
#: The requests that a lease concerns.
FIELDS: Final = {kind: _fields(facts.uses) for kind, facts in REQUESTS.items() if kind not in _UNRELATED}
#: Changes that a mount can make under a lease.
JOURNALED: Final = changes_with(Leased.HOLDER)
#: Changes of inodes that only the service can make. A copy has no data that a mount could set aside if it came late.
REMOTE: Final = changes_with(Leased.SERVICE)
#: Changes that name an inode and leave it as it is.
NEUTRAL: Final = changes_with(Leased.NEUTRAL)
#: Requests that make one inode.
CREATING: Final = changes_that(Does.MAKE_INODE)
#: Changes that take a name from an inode.
REMOVING: Final = changes_that(Does.REMOVE_NAME)
#: Changes in a journal that write to a file.
WRITING: Final = changes_that(Does.WRITE) & JOURNALED

_Listing = TypeVar("_Listing", bound=Callable[..., list[Any]])


def steps(run: Any) -> list[tuple[str, Any]]:
    """The kind and the Request of each step of a Run message. A run with other steps than these is refused later."""
    return [(kind, step) for step in run.steps[:STEPS_MAX] if (kind := step.WhichOneof("op")) in STEPS]


def _also_of_runs(listing: _Listing) -> _Listing:
    """Extend a function of `..., kind, message` to runs: it lists the distinct values of all steps."""

    @wraps(listing)
    def of_any(*arguments: Any) -> list[Any]:
        if arguments[-2] != "run":
            return listing(*arguments)
        found = (listing(*arguments[:-2], kind, getattr(step, kind)) for kind, step in steps(arguments[-1]))
        return list({value: None for values in found for value in values})

    return cast(_Listing, of_any)


@_also_of_runs
def new_inodes(kind: str, message: Any) -> list[int]:
    """The numbers that a request chooses for the inodes that it makes."""
    return [message.ino] if kind in CREATING and message.ino else []


def inodes(kind: str, message: Any) -> list[int]:
    """The inodes that a request names by number. `kind` is a key of FIELDS, as in all functions here."""
    if kind == "repack":
        return list(message.inodes[:CHUNKS_MAX])  # a longer one is refused
    return [getattr(message, field) for field in FIELDS[kind].inodes]


@_also_of_runs
def parents(kind: str, message: Any) -> list[int]:
    """The directories whose entries a request uses, each once."""
    return list({getattr(message, field): None for field in FIELDS[kind].parents})


@_also_of_runs
def names(kind: str, message: Any) -> list[tuple[int, bytes]]:
    """The names that a request uses, new ones included, each with its directory."""
    fields = zip(FIELDS[kind].parents, ("name", "name2"), strict=False)
    return [(getattr(message, parent), getattr(message, name, b"")) for parent, name in fields]


@_also_of_runs
def entries(txn: ReadTxn, kind: str, message: Any) -> list[Dentry]:
    """The existing entries that a request names."""
    fields, found = FIELDS[kind], []
    for parent, name in zip(fields.parents, fields.names, strict=False):
        entry = directory.find(txn, getattr(message, parent), getattr(message, name)[: NAME_MAX + 1])
        if entry is not None:
            found.append(entry)
    return found


def reach(txn: ReadTxn, kind: str, message: Any) -> tuple[list[int], list[int]]:
    """All of `parents`, `inodes` and `entries` by number, and the directories among the entries. Not for runs."""
    inode_fields, parent_fields, name_fields = FIELDS[kind]
    named = [getattr(message, field) for field in parent_fields + inode_fields]
    subdirectories: list[int] = []
    for at, field in enumerate(name_fields):
        entry = directory.find(txn, named[at], getattr(message, field)[: NAME_MAX + 1])
        if entry is not None:
            named.append(entry.ino)
            if stat.S_ISDIR(entry.type << 12):
                subdirectories.append(entry.ino)
    return named, subdirectories


def replaced(txn: ReadTxn, kind: str, message: Any) -> bytes:
    """Stands for the attribute values that a change replaces. Empty if there are none. Times do not count."""
    if kind not in REPLACING or (kind == "setattr" and not message.valid & (_MODE | _UID | _GID)):
        return b""
    inode = find(txn, message.ino)
    if inode is None:
        return b""
    if kind == "setattr":
        values = ((_MODE, inode.mode), (_UID, inode.uid), (_GID, inode.gid))
        return b" ".join([b"%x" % value for bit, value in values if message.valid & bit])
    if kind == "set_flags":
        return b"%x" % inode.flags
    if not hasattr(message, "name"):  # no extended attribute: an operation without a case above may replace any of these
        return b"%x %x %x %x" % (inode.mode, inode.uid, inode.gid, inode.flags)
    value: bytes | None
    if message.name in (acl.ACCESS, acl.DEFAULT):
        number = inode.acl if message.name == acl.ACCESS else inode.default_acl
        value = b"%x" % inode.mode + (codec.decode_acl(txn.get(keys.acl(number)) or b"").value if number else b"")
    elif (value := txn.get(keys.xattr(inode.ino, message.name[:NAME_MAX]))) is None:
        return b"none"
    return hashlib.sha256(value).digest()[:8]


def overwrites(kind: str, message: Any) -> bool:
    """Whether a change from a journal replaces the contents or the mtime of the file that it names. An append does not."""
    if kind == "commit_slices":
        return not message.append
    return kind in WRITING or (kind == "setattr" and bool(message.valid & _CONTENTS))


def victim(request: Any, kind: str) -> int:
    """The inode that a change from a journal has removed or replaced in its mount; 0 if there is none."""
    found = request.expected_inodes[1:] if kind == "rename" else request.expected_inodes  # a rename's first inode only moves
    return found[0] if found and kind in REMOVING and not request.rename.flags & RENAME_EXCHANGE else 0


def find(txn: ReadTxn, ino: int) -> Inode | None:
    """The inode, if it exists."""
    value = txn.get(keys.inode(ino))
    return None if value is None else codec.decode_inode(ino, value)


def count(kind: str, message: Any) -> int:
    """As how many changes a request counts in a window."""
    return len(message.steps) if kind == "run" else 1


def cost_bytes(txn: ReadTxn, kind: str, message: Any) -> int:
    """The most bytes that a change adds to any one account. Not for clones, nor for directories that move to other limits."""
    if kind == "run":
        return sum([cost_bytes(txn, one, getattr(step, one)) for one, step in steps(message)])
    cost = CHANGE_BYTES
    if kind == "commit_slices":
        for piece in message.slices:
            cost += piece.len + 2 * EXTENT_CHARGE
        return cost * _times_counted(find(txn, message.ino))
    for field in FIELDS[kind].parents:
        if (parent := find(txn, getattr(message, field))) is not None:
            cost += 2 * parent.attribute_bytes  # a new directory inherits the default ACL twice
    if kind in CREATING:
        return cost + (message.data.len if kind == "create_file" else 0)
    if kind == "rename" and message.parent != message.parent2:
        cost += sum(map(bytes_of, find_all(txn, [entry.ino for entry in entries(txn, kind, message)])))
    named = find_all(txn, inodes(kind, message))
    if kind == "link":
        return cost + sum(map(bytes_of, named))
    if kind == "compact_chunk" and message.fills:
        cost += sum(message.len)
    elif kind == "setxattr":
        cost += len(message.value)
    elif kind == "setattr" and named:
        cost += given_bytes(named[0], message)
    elif kind == "fallocate":
        cost += message.length
    elif kind == "copy_range" and named:
        cost += min(message.length, named[0].size)
    return cost * max([1, *map(_times_counted, named)])


def _times_counted(inode: Inode | None) -> int:
    """A file counts in each directory with its name."""
    return 1 if inode is None or inode.nlink < 2 or inode.is_dir else inode.nlink


@_also_of_runs
def owners(txn: ReadTxn, kind: str, message: Any) -> list[int]:
    """The users and groups that a change may charge, as far as its inodes exist. Not for clones, whiteouts and the trash."""
    if kind == "create_file":
        given = [base + getattr(message, field) for field, base in (("uid", 0), ("gid", GROUP)) if message.HasField(field)]
        return given + _creators(find(txn, message.parent), message.cred)
    if kind in CREATING:
        return _creators(find(txn, message.parent), message.cred)
    if kind in ("commit_slices", "copy_range"):
        file = find(txn, message.ino2 if kind == "copy_range" else message.ino)
        return [] if file is None else [file.uid, GROUP + file.gid]
    return owners_of(find_all(txn, inodes(kind, message))) + (new_owners(message) if kind == "setattr" else [])


def _creators(parent: Inode | None, cred: Any) -> list[int]:
    """Always with the caller's group: the leader may not know yet that the directory is setgid."""
    inherited = [GROUP + parent.gid] if parent is not None and parent.mode & stat.S_ISGID else []
    return [cred.uid, GROUP + cred.gid, *inherited]


def owners_of(found: list[Inode]) -> list[int]:
    return [owner for inode in found for owner in (inode.uid, GROUP + inode.gid)]


def new_owners(setattr: Any) -> list[int]:
    """The user and the group that a SetAttr names."""
    return [owner for bit, owner in ((_UID, setattr.uid), (_GID, GROUP + setattr.gid)) if setattr.valid & bit]


def given_bytes(inode: Inode, setattr: Any) -> int:
    """The bytes that a SetAttr takes to another user or group."""
    return 0 if {inode.uid, GROUP + inode.gid}.issuperset(new_owners(setattr)) else bytes_of(inode)


def find_all(txn: ReadTxn, numbers: list[int]) -> list[Inode]:
    """Those of the inodes that exist."""
    return [inode for ino in numbers if (inode := find(txn, ino)) is not None]
