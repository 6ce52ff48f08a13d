"""The footprint of a request: the inodes that it reads or changes, and the most that it can add to a quota.

The leader uses it to find the leases that conflict with a request. A mount uses it to decide whether its leases cover a
request.
"""

from __future__ import annotations

import hashlib
import stat
from collections.abc import Callable
from functools import wraps
from typing import Any, Final, NamedTuple, cast

from keelfs.core import codec, keys
from keelfs.core.data.extents import EXTENT_CHARGE
from keelfs.core.declaration import ByName, ByNumber, Does, Leased
from keelfs.core.entry import RENAME_EXCHANGE, STEPS_MAX, SetAttrValid
from keelfs.core.inode import acl
from keelfs.core.inode.inode_flags import PAST
from keelfs.core.inode.lookup import find as find
from keelfs.core.inode.usage import bytes_of
from keelfs.core.model import NAME_MAX, Dentry, Inode
from keelfs.core.operations import REQUESTS, STEPS, changes_that, changes_with, requests_with
from keelfs.core.ops.repack import CHUNKS_MAX
from keelfs.core.tree import directory
from keelfs.core.txn import ReadTxn

#: Under a quota, a mount's unanswered changes may add at most this many bytes. The leader keeps that much quota free for each
#: leaseholder.
WINDOW_BYTES: Final = 64 << 20
#: Every change costs at least this much, which covers rounding and the directories that the trash may need.
CHANGE_BYTES: Final = 16 << 10
CHANGE_INODES: Final = 3
WINDOW_CHANGES: Final = WINDOW_BYTES // CHANGE_BYTES
#: A file with more names than this, or a directory that is deeper than this, is never leased. The service would take too long
#: to apply its changes during a recall.
LEASED_NAMES_MAX: Final = 32
LEASED_DEPTH_MAX: Final = 128
#: A directory with more entries than this gets a partial lease, under which the mount loads only some of the entries.
WHOLE_ENTRIES_MAX: Final = 1024
#: Users and groups share one range of numbers: a user is represented by its uid, and a group by GROUP plus its gid.
GROUP: Final = 1 << 32
#: Changes that replace attribute values.
REPLACING: Final = changes_that(Does.SET_ATTRIBUTES)
_MODE, _UID, _GID = int(SetAttrValid.MODE), int(SetAttrValid.UID), int(SetAttrValid.GID)
_CONTENTS: Final = int(SetAttrValid.SIZE | SetAttrValid.MTIME | SetAttrValid.MTIME_NOW)


class FootprintFields(NamedTuple):
    """The message fields that make up a request's footprint.

    `names` lists the fields whose name may already exist. `names[i]` is a name in the directory `parents[i]`.
    """

    inodes: tuple[str, ...] = ()
    parents: tuple[str, ...] = ()
    names: tuple[str, ...] = ()


def _fields(uses: tuple[ByNumber | ByName, ...]) -> FootprintFields:
    by_name = [use for use in uses if isinstance(use, ByName)]
    return FootprintFields(
        inodes=tuple(use.field for use in uses if isinstance(use, ByNumber)),
        parents=tuple(use.field for use in by_name),
        names=tuple(use.existing for use in by_name if use.existing),
    )


_UNRELATED: Final = requests_with(Leased.UNRELATED) | requests_with(Leased.OVERTAKES)
#: The footprint fields of each kind of request that leases affect.
FIELDS: Final = {kind: _fields(facts.uses) for kind, facts in REQUESTS.items() if kind not in _UNRELATED}
#: Changes that a mount can make under a lease.
JOURNALED: Final = changes_with(Leased.HOLDER)
#: Changes of inodes that only the service can make. Copies are among them, because a mount would have no data to set aside if a
#: copy arrived late.
REMOTE: Final = changes_with(Leased.SERVICE)
#: Changes that refer to an inode without modifying it.
NEUTRAL: Final = changes_with(Leased.NEUTRAL)
#: Requests that create one inode.
CREATING: Final = changes_that(Does.MAKE_INODE)
#: Changes that remove a name of an inode.
REMOVING: Final = changes_that(Does.REMOVE_NAME)
#: Changes in a journal that write to a file.
WRITING: Final = changes_that(Does.WRITE) & JOURNALED


def steps(run: Any) -> list[tuple[str, Any]]:
    """Return the kind and Request of each step of a Run message. Invalid steps are skipped; such a run is refused later."""
    return [(kind, step) for step in run.steps[:STEPS_MAX] if (kind := step.WhichOneof("op")) in STEPS]


def _supports_runs[Listing: Callable[..., list[Any]]](listing: Listing) -> Listing:
    """Extend a function of `(..., kind, message)` so that, for a run, it returns the distinct values of all steps."""

    @wraps(listing)
    def wrapper(*arguments: Any) -> list[Any]:
        if arguments[-2] != "run":
            return listing(*arguments)
        per_step = (listing(*arguments[:-2], kind, getattr(step, kind)) for kind, step in steps(arguments[-1]))
        return list({value: None for values in per_step for value in values})

    return cast(Listing, wrapper)


@_supports_runs
def new_inodes(kind: str, message: Any) -> list[int]:
    """Return the inode numbers that a request has chosen for the inodes that it creates."""
    return [message.ino] if kind in CREATING and message.ino else []


def inodes(kind: str, message: Any) -> list[int]:
    """Return the inodes that a request refers to by number. As everywhere in this module, `kind` is a key of FIELDS."""
    if kind == "repack":
        return list(message.inodes[:CHUNKS_MAX])  # a request with more inodes is refused
    return [getattr(message, field) for field in FIELDS[kind].inodes]


@_supports_runs
def parents(kind: str, message: Any) -> list[int]:
    """Return the distinct directories whose entries a request uses."""
    return list({getattr(message, field): None for field in FIELDS[kind].parents})


@_supports_runs
def names(kind: str, message: Any) -> list[tuple[int, bytes]]:
    """Return (directory, name) for each name that a request uses, including new names."""
    fields = zip(FIELDS[kind].parents, ("name", "name2"), strict=False)
    return [(getattr(message, parent), getattr(message, name, b"")) for parent, name in fields]


@_supports_runs
def entries(txn: ReadTxn, kind: str, message: Any) -> list[Dentry]:
    """Return the existing directory entries that a request refers to."""
    fields = FIELDS[kind]
    dentries = []
    for parent, name in zip(fields.parents, fields.names, strict=False):
        entry = directory.find(txn, getattr(message, parent), getattr(message, name)[: NAME_MAX + 1])
        if entry is not None:
            dentries.append(entry)
    return dentries


def touched_inodes(txn: ReadTxn, kind: str, message: Any) -> tuple[list[int], list[int]]:
    """Return two lists of inode numbers: all inodes that a request uses, and the subdirectories that it refers to by name.

    The first list combines the results of `parents`, `inodes` and `entries`. Runs are not supported.
    """
    inode_fields, parent_fields, name_fields = FIELDS[kind]
    inos = [getattr(message, field) for field in parent_fields + inode_fields]
    subdirectories: list[int] = []
    for position, field in enumerate(name_fields):
        entry = directory.find(txn, inos[position], getattr(message, field)[: NAME_MAX + 1])
        if entry is not None:
            inos.append(entry.ino)
            if stat.S_ISDIR(entry.type << 12):
                subdirectories.append(entry.ino)
    return inos, subdirectories


def replaced(txn: ReadTxn, kind: str, message: Any) -> bytes:
    """Return a fingerprint of the attribute values that a change replaces, or b"" if there are none. Times are ignored."""
    if kind not in REPLACING or (kind == "setattr" and not message.valid & (_MODE | _UID | _GID)):
        return b""
    inode = find(txn, message.ino)
    if inode is None:
        return b""
    if kind == "setattr":
        values = ((_MODE, inode.mode), (_UID, inode.uid), (_GID, inode.gid))
        return b" ".join([b"%x" % value for bit, value in values if message.valid & bit])
    if kind == "set_flags":
        return b"%x" % (inode.flags & ~PAST)
    if not hasattr(message, "name"):
        # This is not an xattr operation and it has no case above, so assume that it may replace any of these attributes.
        return b"%x %x %x %x" % (inode.mode, inode.uid, inode.gid, inode.flags & ~PAST)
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
    """Return the inode that a journaled change removed or replaced in its mount, or 0 if there is none."""
    inos = request.expected_inodes[1:] if kind == "rename" else request.expected_inodes  # a rename's first inode only moves
    return inos[0] if inos and kind in REMOVING and not request.rename.flags & RENAME_EXCHANGE else 0


def count(kind: str, message: Any) -> int:
    """Return how many changes a request counts as toward WINDOW_CHANGES."""
    return len(message.steps) if kind == "run" else 1


def cost_bytes(txn: ReadTxn, kind: str, message: Any) -> int:
    """Return an upper bound of the bytes that a change adds to any one account.

    The bound does not cover clones, or directories that move under a different quota.
    """
    if kind == "run":
        return sum([cost_bytes(txn, step_kind, getattr(step, step_kind)) for step_kind, step in steps(message)])
    cost = CHANGE_BYTES
    if kind == "commit_slices":
        for piece in message.slices:
            cost += piece.len + 2 * EXTENT_CHARGE
        return cost * _times_counted(find(txn, message.ino))
    for field in FIELDS[kind].parents:
        if (parent := find(txn, getattr(message, field))) is not None:
            # A new directory inherits the default ACL as both its access and default ACL.
            cost += 2 * parent.attribute_bytes
    if kind in CREATING:
        return cost + (message.data.len + message.preallocated if kind == "create_file" else 0)
    if kind == "rename" and message.parent != message.parent2:
        cost += sum(map(bytes_of, find_all(txn, [entry.ino for entry in entries(txn, kind, message)])))
    targets = find_all(txn, inodes(kind, message))
    if kind == "link":
        return cost + sum(map(bytes_of, targets))
    if kind == "compact_chunk" and message.fills:
        cost += sum(message.len)
    elif kind == "setxattr":
        cost += len(message.value)
    elif kind == "setattr" and targets:
        cost += transferred_bytes(targets[0], message)
    elif kind == "fallocate":
        cost += message.length
    elif kind == "copy_range" and targets:
        cost += min(message.length, targets[0].size)
    return cost * max([1, *map(_times_counted, targets)])


def _times_counted(inode: Inode | None) -> int:
    """Return how often an inode may be charged: a hard-linked file counts in each directory that has one of its names."""
    return 1 if inode is None or inode.nlink < 2 or inode.is_dir else inode.nlink


@_supports_runs
def owners(txn: ReadTxn, kind: str, message: Any) -> list[int]:
    """Return the users and groups that a change may charge.

    Missing inodes are skipped. Clones, whiteouts and the trash are not covered.
    """
    if kind == "create_file":
        explicit = [base + getattr(message, field) for field, base in (("uid", 0), ("gid", GROUP)) if message.HasField(field)]
        return explicit + _creators(find(txn, message.parent), message.cred)
    if kind in CREATING:
        return _creators(find(txn, message.parent), message.cred)
    if kind in ("commit_slices", "copy_range"):
        file = find(txn, message.ino2 if kind == "copy_range" else message.ino)
        return [] if file is None else [file.uid, GROUP + file.gid]
    return owners_of(find_all(txn, inodes(kind, message))) + (new_owners(message) if kind == "setattr" else [])


def _creators(parent: Inode | None, cred: Any) -> list[int]:
    """Return the user and the groups that a new inode in `parent` may be charged to.

    The caller's group is always included, because the leader might not know yet that the directory is setgid.
    """
    inherited = [GROUP + parent.gid] if parent is not None and parent.mode & stat.S_ISGID else []
    return [cred.uid, GROUP + cred.gid, *inherited]


def owners_of(targets: list[Inode]) -> list[int]:
    return [owner for inode in targets for owner in (inode.uid, GROUP + inode.gid)]


def new_owners(setattr: Any) -> list[int]:
    """Return the user and the group that a SetAttr assigns, if any."""
    return [owner for bit, owner in ((_UID, setattr.uid), (_GID, GROUP + setattr.gid)) if setattr.valid & bit]


def transferred_bytes(inode: Inode, setattr: Any) -> int:
    """Return the bytes that a SetAttr transfers to the account of another user or group."""
    return 0 if {inode.uid, GROUP + inode.gid}.issuperset(new_owners(setattr)) else bytes_of(inode)


def find_all(txn: ReadTxn, numbers: list[int]) -> list[Inode]:
    """Load the inodes with these numbers, skipping any that do not exist."""
    return [inode for ino in numbers if (inode := find(txn, ino)) is not None]
