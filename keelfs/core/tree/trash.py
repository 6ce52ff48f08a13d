"""The trash of a volume: keeps files and directories for some days after their last name was removed.

    .trash / 2026-12-18-05 / 1000 / 12-345-notes.txt      an hour (UTC), the owner, then: old directory, inode, old name

Rules
 - The inode does not change: number, attributes, ACLs, data. It gets the flag TRASHED, so programs see a link count of 0.
 - Whiteouts (character devices 0:0, with which overlayfs marks removed names) are not kept.
 - A file with other names is only unlinked. Anything removed inside the trash, or in a tree that is being removed, is deleted.
 - `.trash` and its hour directories ("hours") belong to root. Each directory inside an hour belongs to the user whose files it
   holds, and admits nobody else. That user sees only the entries whose old place is within reach (old_places.py). Users cannot
   change these directories, and only removals add entries to them (inode_flags.TRASH).
 - The record of a removal has its origin, which decides whether users other than the owner may restore the entry.
 - A removed file leaves all quotas, and counts in budgets instead (space/budgets.py). What does not fit there is deleted at
   once: a removal is never refused because of the trash.
 - An hour's directory is named after the time of day, which may be wrong. So its btime holds the end of the hour in steady
   time, and it is deleted `days` days after that.
"""

from __future__ import annotations

import errno
import hashlib
import struct
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from keelfs.core import codec, keys
from keelfs.core.cluster import formats
from keelfs.core.context import Context, load_known
from keelfs.core.entry import Arrivals
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.inode import ancestors, gates, xattrs
from keelfs.core.inode.inode_flags import IMMUTABLE, TRASH, TRASHED
from keelfs.core.inode.usage import ledger
from keelfs.core.model import LINK_MAX, NAME_MAX, Inode
from keelfs.core.space import budgets
from keelfs.core.space.budgets import Stage
from keelfs.core.tree import directory, inode_creation, orphan_mark, tree_removal
from keelfs.core.tree.open_run import OpenDirectory, OpenRun
from keelfs.core.tree.trash_names import FULL_NAME as FULL_NAME
from keelfs.core.tree.trash_names import hour_name as hour_name
from keelfs.core.txn import ReadTxn, WriteTxn

NAME: Final = b".trash"
#: The name of a trash entry includes the inode number of its former directory. If the entry is loaded from a dump that lacks
#: this directory, the number gets this bit, so that it matches no inode.
GONE: Final = 1 << 63
#: The extended attribute with the gates that were on the owner's way to an entry's old place, if there were any.
GATES: Final = b"trusted.keelfs.gates"
#: Marks an owner's directory that was created in format 11 or later, so that an entry without GATES had none. This is the
#: sticky bit, which has no effect in a private directory, and which a dump keeps.
HAS_GATES: Final = 0o1000

#: A removal examines at most this many directories and bytes of their ACLs. Beyond that, the entry is left to root.
_GATE_LEVELS_MAX: Final = 256
_GATE_ACL_BYTES_MAX: Final = 64 << 10
#: The way of an entry whose old place was too deep to examine. It matches no other way.
NO_WAY: Final = bytes(budgets.WAY_BYTES)
_WAY_STEP: Final = struct.Struct(">QIIIQ")

_TYPE: Final = 0o170000
_DIR: Final = 0o040000
_CHARACTER_DEVICE: Final = 0o020000
_NS: Final = 1_000_000_000
_HOUR_S: Final = 3600
_DAY_S: Final = 86400


class Lost(NamedTuple):
    """An inode after it has lost a name. `arrivals` has (directory, name) for each entry that this added to the trash."""

    inode: Inode
    arrivals: Arrivals = ()


# --- removing -----------------------------------------------------------------------------------------------------------


def lose_name(run: OpenRun, inode: Inode, source: OpenDirectory, name: bytes) -> Lost:
    """Unlink an inode of any type from `name` in `source`, moving it to the trash if possible.

    A directory must be empty. The caller deletes the entry, and stores the returned inode.
    """
    run.settle()
    is_dir = inode.is_dir
    use_trash = is_enabled_for(run, source) and (inode.nlink == 1 or is_dir) and not _is_whiteout(inode)
    if use_trash and (trashed := keep(run, inode, source, name)) is not None:
        # The kernel that removed a directory refuses to create entries in it afterwards. So give the directory a new
        # generation, which is kept in `data_version`. After a restore, the kernel then treats it as a different inode.
        return Lost(trashed.inode._replace(data_version=run.ctx.version), trashed.arrivals) if is_dir else trashed
    if is_dir:
        return Lost(directory.lose_directory(run.txn, run.ctx, inode))
    return Lost(directory.lose_name(run.txn, run.ctx, inode, source.inode.ino))


def _is_whiteout(inode: Inode) -> bool:
    """Whether the inode is an overlayfs whiteout. overlayfs creates and removes thousands of them, and they hold nothing to
    restore."""
    return inode.mode & _TYPE == _CHARACTER_DEVICE and not inode.rdev


def is_enabled_for(run: OpenRun, source: OpenDirectory) -> bool:
    """Whether inodes removed from a directory go to the trash, provided there is room for the trash's own directories."""
    if source.has_trash is None:
        accounting, volume = run.ctx.accounting, source.inode.volume
        is_on = bool(accounting.settings(volume).trash_days) and run.txn.get(keys.trash(volume)) is not None
        source.has_trash = is_on and not run.is_removed(source)
    return source.has_trash


def keep(run: OpenRun, inode: Inode, source: OpenDirectory, name: bytes) -> Lost | None:
    """Move an inode that is losing its only name into the trash. A directory moves with its contents.

    The inode may be part of a tree that is already in the trash. Returns None and leaves the inode unchanged if there is no
    room.
    """
    txn, ctx = run.txn, run.ctx
    parent = source.inode.ino
    removals = ctx.accounting.removals
    if source.budgets is None:
        source.budgets, source.old_place = removals.payers_and_place(inode.volume, parent)
    accounts = source.budgets + removals.limited_owners(inode)
    if accounts and not removals.may_keep(inode, accounts):
        return None
    arrivals: list[tuple[Inode, bytes]] = []
    try:
        owner_dir = _owner_directory(run, inode, arrivals)
    except FsError:
        return None
    is_dir, cookie = inode.is_dir, owner_dir.inode.next_cookie
    if is_dir and owner_dir.inode.nlink >= LINK_MAX:
        return None
    trashed = directory.move_name(txn, ctx, inode, parent, owner_dir.inode.ino)
    label = label_of(parent, inode.ino, name)
    if len(label) == NAME_MAX:
        trashed = _set_attribute(txn, ctx, trashed, FULL_NAME, name)
    if inode.uid and formats.has_0_6(txn):
        trashed = _set_attribute(txn, ctx, trashed, GATES, _gates_for(run, source, inode.uid) or None)
    origin = _origin(run, source) if formats.has_0_6(txn) else None
    trashed = removals.keep(trashed, cookie, accounts, origin, source.old_place)
    directory.put_entry(txn, owner_dir.inode.ino, label, inode.ino, inode.mode >> 12, cookie)
    return Lost(trashed, (*arrivals, (run.touch(owner_dir, is_dir, cookie + 1), label)))


def label_of(parent: int, ino: int, name: bytes) -> bytes:
    """The name of an inode in the trash: old directory, inode, old name. It may be truncated."""
    return (b"%d-%d-" % (parent, ino) + name)[:NAME_MAX]


def label_at(txn: ReadTxn, inode: Inode, removal: budgets.Removal) -> bytes:
    """Return the name of an inode's entry in the trash. Raises CorruptState if the entry is missing."""
    entry = txn.get(keys.listing(inode.parent, removal.cookie))
    if entry is None:
        raise CorruptState(f"inode {inode.ino} is not where the record of its removal says")
    return codec.decode_listing(entry)[2]


def origin_of(label: bytes, full_name: bytes | None) -> tuple[int, bytes]:
    """The old directory and the old name of an inode in the trash. `full_name` is its attribute FULL_NAME."""
    parent, _, name = label.split(b"-", 2)
    return int(parent), full_name or name if len(label) == NAME_MAX else name


def former_parent(txn: ReadTxn, inode: Inode) -> int:
    """Return the inode's parent or, for an entry of the trash, the directory from which it was removed."""
    removal = budgets.find(txn, inode.ino) if inode.flags & TRASHED else None
    if removal is None or removal.stage is not Stage.KEPT or txn.get(keys.listing(inode.parent, removal.cookie)) is None:
        return inode.parent
    return origin_of(label_at(txn, inode, removal), None)[0]


def walk_up(txn: ReadTxn, ino: int, top: int = 0, levels: int = len(ancestors.LEVELS)) -> Iterator[Inode | None]:
    """Yield a directory and its ancestors up to `top`, or to the volume's root if that is 0.

    Entries of the trash are followed to their former parents. The last item is None if the walk cannot reach its end.
    """
    for _ in range(levels):
        if (value := txn.get(keys.inode(ino))) is None:
            break
        directory = codec.decode_inode(ino, value)
        yield directory
        if ino == top or (not top and _is_root(txn, directory)):
            return
        ino = former_parent(txn, directory)
    yield None


def _is_root(txn: ReadTxn, directory: Inode) -> bool:
    return bool(directory.nlink) and not directory.parent and txn.get(keys.detached(directory.volume, directory.ino)) is None


def way_to(txn: ReadTxn, ino: int) -> bytes:
    """Return a digest of a directory and its ancestors, with their permissions, or NO_WAY.

    While it stays the same, a file in the directory is accessible to the same users.
    """
    return digest_of(way_up(txn, ino))


def way_up(txn: ReadTxn, ino: int) -> list[Inode | None]:
    return [*walk_up(txn, ino, levels=_GATE_LEVELS_MAX)]


def digest_of(way: list[Inode | None]) -> bytes:
    digest = hashlib.blake2b(digest_size=budgets.WAY_BYTES)
    for ancestor in way:
        if ancestor is None:
            return NO_WAY
        digest.update(_WAY_STEP.pack(ancestor.ino, ancestor.uid, ancestor.gid, ancestor.mode, ancestor.acl))
    return digest.digest()


def _origin(run: OpenRun, source: OpenDirectory) -> budgets.Origin:
    if source.way is None:
        source.way = way_to(run.txn, source.inode.ino)
    return budgets.Origin(run.ctx.wall_ns, 0 if source.cred is None else source.cred.uid, source.way)


def _gates_for(run: OpenRun, source: OpenDirectory, uid: int) -> bytes:
    """Return the encoded gates between the volume's root and a directory for the owner of an inode that is removed from it."""
    if not uid or (source.cred is not None and source.cred.uid == uid):  # the owner has come here
        return b""
    if uid not in source.gates:
        path: list[Inode | None] = []
        acl_bytes = 0
        for ancestor in walk_up(run.txn, source.inode.ino, levels=_GATE_LEVELS_MAX):
            acl_bytes += ancestor.attribute_bytes if ancestor is not None and ancestor.acl else 0
            path.append(ancestor if acl_bytes <= _GATE_ACL_BYTES_MAX else None)
        source.gates[uid] = gates.encode(gates.of_path(run.txn, path, uid))
    return source.gates[uid]


def without_gates(txn: WriteTxn, ctx: Context, inode: Inode) -> Inode:
    """Drop the gates of an entry that leaves the trash. The caller stores the inode."""
    return _set_attribute(txn, ctx, inode, GATES, None) if formats.has_0_6(txn) else inode


def _owner_directory(run: OpenRun, inode: Inode, arrivals: list[tuple[Inode, bytes]]) -> OpenDirectory:
    """Return the trash directory for the current hour and the inode's owner, creating it if necessary. Raises FsError."""
    ctx = run.ctx
    cache = ctx.accounting.trash_places
    owner = (inode.volume, inode.uid)
    if owner in cache:
        return run.open(cache[owner])
    trash = of_volume(run.txn, inode.volume)
    assert trash is not None
    ino = trash.ino
    for name, uid, mode, flags in (
        (hour_name(ctx.wall_ns), 0, 0o755, IMMUTABLE | TRASH),
        (b"%d" % inode.uid, inode.uid, 0o700 | (HAS_GATES if inode.uid and formats.has_0_6(run.txn) else 0), TRASH),
    ):
        entry = directory.find(run.txn, ino, name)
        ino = _make_trash_dir(run, run.open(ino), name, uid, mode, flags, arrivals) if entry is None else entry.ino
        if flags & IMMUTABLE:
            # The btime of an hour directory holds the end of the hour in steady time. Set it for a new directory. Set it again
            # if that time has passed, which means that the clock was set back and is repeating the hour.
            hour = run.load(ino)
            if hour.btime_ns < ctx.entry_ns or entry is None:
                run.store(hour._replace(btime_ns=ctx.entry_ns + _HOUR_S * _NS - ctx.wall_ns % (_HOUR_S * _NS)))
    cache[owner] = ino
    return run.open(ino)


def _make_trash_dir(
    run: OpenRun, parent: OpenDirectory, name: bytes, uid: int, mode: int, flags: int, arrivals: list[tuple[Inode, bytes]]
) -> int:
    """Create one of the trash's own directories, and return its number. No limit applies to it, and it inherits nothing."""
    blank = inode_creation.new_inode(0, _DIR | mode, uid, 0, parent.inode.volume, parent.inode.ino, 0, 0)._replace(flags=flags)
    inode = run.make(parent, inode_creation.Template(blank, is_dir=True, has_limits=False), name).inode
    assert inode is not None
    run.settle()
    arrivals.append((parent.inode, name))
    return inode.ino


def _set_attribute(txn: WriteTxn, ctx: Context, inode: Inode, name: bytes, value: bytes | None) -> Inode:
    key = keys.xattr(inode.ino, name)
    before = txn.get(key) if inode.xattr_list else None
    if before is None and value is None:
        return inode
    updated = xattrs.changed(inode, name, before, value)
    ctx.accounting.change_inode(inode, updated)
    if value is None:
        txn.delete(key)
    else:
        txn.put(key, value)
    return updated


# --- the trash as a whole ---------------------------------------------------------------------------------------------------


def of_volume(txn: ReadTxn, volume: int) -> codec.Trash | None:
    """The trash of a volume. After it is switched off, it remains until its last hour has expired."""
    value = txn.get(keys.trash(volume))
    return None if value is None else codec.decode_trash(value)


def origins(txn: ReadTxn, top: int) -> Iterator[int]:
    """The former directories of everything in the trash, read from the names there. `top` is the trash directory."""
    for _, hour in txn.scan(keys.listings(top)):
        for _, owner in txn.scan(keys.listings(codec.decode_listing(hour)[0])):
            for _, listing in txn.scan(keys.listings(codec.decode_listing(owner)[0])):
                yield origin_of(codec.decode_listing(listing)[2], None)[0]


def hidden_name(txn: ReadTxn, root: Inode) -> bytes:
    """The name that listings of a volume's root leave out, so that programs which walk the whole tree skip the trash."""
    return NAME if txn.get(keys.trash(root.volume)) is not None else b""


def switch(txn: WriteTxn, ctx: Context, root: Inode, days: int) -> Arrivals:
    """Enable the trash with a retention of `days`, and return the entry that this added to the root, if any.

    With 0 days, the existing contents expire as planned, and nothing more is added. Raises EEXIST if something else is called
    `.trash`.
    """
    trash = of_volume(txn, root.volume)
    arrivals: list[tuple[Inode, bytes]] = []
    if not days:
        return ()
    if trash is None:
        if directory.find(txn, root.ino, NAME) is not None:
            raise FsError(errno.EEXIST, "the root of the volume has a .trash already; rename it")
        run = OpenRun(txn, ctx)
        trash = codec.Trash(_make_trash_dir(run, run.open(root.ino), NAME, 0, 0o755, IMMUTABLE | TRASH, arrivals), days)
        run.flush()
        ctx.accounting.move_tree(trash.ino, 0, ctx.wall_ns)
    txn.put(keys.trash(root.volume), codec.encode_trash(trash.ino, days))
    return tuple(arrivals)


def expired_hours(txn: ReadTxn, volume: int, now_ns: int, limit: int) -> list[tuple[bytes, int, int]]:
    """Return (name, cookie, inode number) for up to `limit` hours that have expired at the steady time `now_ns`."""
    trash = of_volume(txn, volume)
    if trash is None:
        return []
    latest_ns = now_ns - trash.days * _DAY_S * _NS
    hours = []
    for key, value in islice(txn.scan(keys.listings(trash.ino)), limit):
        ino, _, name = codec.decode_listing(value)
        # Hours are listed in order of creation, so the remaining ones have not expired either.
        if load_known(txn, ino).btime_ns > latest_ns:
            break
        hours.append((name, keys.number_at(key, 9), int(ino)))
    return hours


def has_work(txn: ReadTxn, volume: int, now_ns: int) -> bool:
    """Whether a Sweep would find something to do."""
    if next(tree_removal.of_volume(txn, volume), None) is not None or expired_hours(txn, volume, now_ns, 1):
        return True
    trash = of_volume(txn, volume)
    return trash is not None and not ledger(txn, volume).settings.trash_days and directory.is_empty(txn, trash.ino)


def expire(txn: WriteTxn, ctx: Context, volume: int, limit: int) -> Arrivals:
    """Detach expired hours from the trash, so that they are removed (tree_removal.py). If the trash was switched off and is
    empty, remove it too. Returns the removed entries with their directories."""
    trash = of_volume(txn, volume)
    if trash is None:
        return ()
    hours = expired_hours(txn, volume, ctx.entry_ns, limit)
    for name, cookie, ino in hours:
        directory.delete_entry(txn, trash.ino, name, cookie)
        directory.store(txn, tree_removal.detach(txn, ctx, load_known(txn, ino)))
    trash_dir = load_known(txn, trash.ino)
    if hours:
        trash_dir = directory.touched(trash_dir, ctx, subdirs=-len(hours))
        directory.store(txn, trash_dir)
        return tuple([(trash_dir, name) for name, _, _ in hours])
    if ctx.accounting.settings(volume).trash_days or not directory.is_empty(txn, trash.ino):
        return ()
    return ((_remove_trash(txn, ctx, trash_dir), NAME),)


def evict(txn: WriteTxn, ctx: Context, remover: tree_removal.TreeRemoval, volume: int, ino: int) -> Arrivals:
    """Delete a trash entry before it expires, unless it has already left the trash. Sweep deletes a directory's contents later.

    Returns (directory, name) for each removed entry.
    """
    removal = budgets.find(txn, ino)
    if removal is None or removal.stage is not Stage.KEPT or removal.volume != volume:
        return ()
    inode = load_known(txn, ino)
    label = label_at(txn, inode, removal)
    directory.delete_entry(txn, inode.parent, label, removal.cookie)
    if inode.is_dir:
        directory.store(txn, tree_removal.detach(txn, ctx, inode))
        remover.left -= 1
    else:
        remover.remove_file(inode, inode.parent)
        if ino in remover.survivors and ctx.accounting.accounts.has_tree(origin := origin_of(label, None)[0]):
            # Record the file's former ancestors, so that a tenant that has it open may keep using it.
            txn.put(keys.orphan(ino), orphan_mark.encode(remover.above(origin)))
    owner_dir = directory.touched(load_known(txn, inode.parent), ctx, subdirs=-int(inode.is_dir))
    directory.store(txn, owner_dir)
    if owner_dir.next_cookie != removal.cookie + 1 or not directory.is_empty(txn, owner_dir.ino):
        return ((owner_dir, label),)
    name = b"%d" % owner_dir.uid
    directory.delete_entry(txn, owner_dir.parent, name, directory.find_existing(txn, owner_dir.parent, name).cookie)
    directory.store(txn, tree_removal.detach(txn, ctx, owner_dir))
    hour = directory.touched(load_known(txn, owner_dir.parent), ctx, subdirs=-1)
    directory.store(txn, hour)
    return ((owner_dir, label), (hour, name))


def _remove_trash(txn: WriteTxn, ctx: Context, trash_dir: Inode) -> Inode:
    """Remove the trash, which was switched off and is empty, so that its name is free again. Returns the changed root."""
    entry = directory.find_existing(txn, trash_dir.parent, NAME)
    directory.delete_entry(txn, trash_dir.parent, NAME, entry.cookie)
    root = directory.touched(load_known(txn, trash_dir.parent), ctx, subdirs=-1)
    directory.store(txn, root)
    directory.store(txn, directory.lose_directory(txn, ctx, trash_dir))
    txn.delete(keys.trash(trash_dir.volume))
    return root
