"""The trash of a volume: keeps files and directories for some days after their last name was removed.

    .trash / 2026-12-18-05 / 1000 / 12-345-notes.txt      an hour (UTC), the owner, then: old directory, inode, old name

Rules
 - The inode does not change: number, attributes, ACLs, data. It gets the flag TRASHED, so programs see a link count of 0.
 - Whiteouts (character devices 0:0, with which overlayfs marks removed names) are not kept.
 - A file with other names only loses one. What is removed inside the trash, or in a tree that is being removed, is deleted.
 - `.trash` and its hours belong to root, and the directories in them to the users whose files they hold. So the mounting kernel
   controls who sees what. Users cannot change these directories; entries come into them only by removals (inode_flags.TRASH).
 - A removed file leaves all quotas, and counts in budgets instead (space/budgets.py). What does not fit there is deleted at
   once: a removal is never refused because of the trash.
 - An hour has its name from the time of day, which may be wrong. It is deleted `days` days after its end by the steady time.
   Its btime holds that end.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from keelfs.core import codec, keys
from keelfs.core.context import Context, load_known
from keelfs.core.entry import Arrivals
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.inode import xattrs
from keelfs.core.inode.inode_flags import IMMUTABLE, TRASH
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
#: Set in the number of a directory that was missing from the dump that the trash was loaded from. No inode has such a number.
GONE: Final = 1 << 63

_TYPE: Final = 0o170000
_DIR: Final = 0o040000
_CHARACTER_DEVICE: Final = 0o020000
_NS: Final = 1_000_000_000
_HOUR_S: Final = 3600
_DAY_S: Final = 86400


class Lost(NamedTuple):
    """An inode after it lost a name. `arrivals`: the trash directories that got an entry, and the name of the entry."""

    inode: Inode
    arrivals: Arrivals = ()


# --- removing -----------------------------------------------------------------------------------------------------------


def lose_name(run: OpenRun, inode: Inode, source: OpenDirectory, name: bytes) -> Lost:
    """Take the name `name` in `source` from an inode of any type. A directory must be empty. The caller deletes the entry, and
    stores the returned inode."""
    run.settle()
    is_dir = inode.is_dir
    is_kept = takes(run, source) and (inode.nlink == 1 or is_dir) and not _is_whiteout(inode)
    if is_kept and (lost := keep(run, inode, source, name)) is not None:
        # The kernel that removed a directory creates nothing in it any more. The new version marks a restored directory as
        # another one.
        return Lost(lost.inode._replace(data_version=run.ctx.version), lost.arrivals) if is_dir else lost
    if is_dir:
        return Lost(directory.lose_directory(run.txn, run.ctx, inode))
    return Lost(directory.lose_name(run.txn, run.ctx, inode, source.inode.ino))


def _is_whiteout(inode: Inode) -> bool:
    """Whether the inode is an overlayfs whiteout. overlayfs creates and removes thousands of them, and they hold nothing to
    restore."""
    return inode.mode & _TYPE == _CHARACTER_DEVICE and not inode.rdev


def takes(run: OpenRun, source: OpenDirectory) -> bool:
    """Whether inodes removed from a directory go to the trash, provided there is room for the trash's own directories."""
    if source.has_trash is None:
        accounting, volume = run.ctx.accounting, source.inode.volume
        is_on = bool(accounting.settings(volume).trash_days) and run.txn.get(keys.trash(volume)) is not None
        source.has_trash = is_on and not run.is_removed(source)
    return source.has_trash


def keep(run: OpenRun, inode: Inode, source: OpenDirectory, name: bytes) -> Lost | None:
    """Move an inode that loses its only entry into the trash, a directory with everything in it. It may be a part of a tree
    that is in the trash already. Returns None and leaves the inode unchanged if there is no room."""
    txn, ctx, parent, removals = run.txn, run.ctx, source.inode.ino, run.ctx.accounting.removals
    if source.budgets is None:
        source.budgets = removals.limited_above(inode.volume, parent)
    accounts = source.budgets + removals.limited_owners(inode)
    if accounts and not removals.may_keep(inode, accounts):
        return None
    arrivals: list[tuple[Inode, bytes]] = []
    try:
        place = _place(run, inode, arrivals)
    except FsError:
        return None
    is_dir, cookie = inode.is_dir, place.inode.next_cookie
    if is_dir and place.inode.nlink >= LINK_MAX:
        return None
    moved = directory.move_name(txn, ctx, inode, parent, place.inode.ino)
    label = label_of(parent, inode.ino, name)
    if len(label) == NAME_MAX:
        moved = _keep_name(txn, ctx, moved, name)
    moved = removals.keep(moved, cookie, accounts)
    directory.put_entry(txn, place.inode.ino, label, inode.ino, inode.mode >> 12, cookie)
    return Lost(moved, (*arrivals, (run.touch(place, is_dir, cookie + 1), label)))


def label_of(parent: int, ino: int, name: bytes) -> bytes:
    """The name of an inode in the trash: old directory, inode, old name. It may be cut at the end."""
    return (b"%d-%d-" % (parent, ino) + name)[:NAME_MAX]


def label_at(txn: ReadTxn, inode: Inode, removal: budgets.Removal) -> bytes:
    """The name that an entry of the trash has."""
    entry = txn.get(keys.listing(inode.parent, removal.cookie))
    if entry is None:
        raise CorruptState(f"inode {inode.ino} is not where the record of its removal says")
    return codec.decode_listing(entry)[2]


def origin_of(label: bytes, full_name: bytes | None) -> tuple[int, bytes]:
    """The old directory and the old name of an inode in the trash. `full_name` is its attribute FULL_NAME."""
    parent, _, name = label.split(b"-", 2)
    return int(parent), full_name or name if len(label) == NAME_MAX else name


def _place(run: OpenRun, inode: Inode, arrivals: list[tuple[Inode, bytes]]) -> OpenDirectory:
    """The trash directory for this hour and owner, created if missing. FsError if it cannot be."""
    ctx, places, owner = run.ctx, run.ctx.accounting.trash_places, (inode.volume, inode.uid)
    if owner in places:
        return run.open(places[owner])
    kept = of_volume(run.txn, inode.volume)
    assert kept is not None
    ino = kept.ino
    for name, uid, mode, flags in (
        (hour_name(ctx.wall_ns), 0, 0o755, IMMUTABLE | TRASH),
        (b"%d" % inode.uid, inode.uid, 0o700, TRASH),
    ):
        entry = directory.find(run.txn, ino, name)
        ino = _make_own(run, run.open(ino), name, uid, mode, flags, arrivals) if entry is None else entry.ino
        # An hour's btime is its end by the steady time. If that has passed, the clock shows the hour a second time.
        if flags & IMMUTABLE and ((hour := run.load(ino)).btime_ns < ctx.entry_ns or entry is None):
            run.store(hour._replace(btime_ns=ctx.entry_ns + _HOUR_S * _NS - ctx.wall_ns % (_HOUR_S * _NS)))
    places[owner] = ino
    return run.open(ino)


def _make_own(
    run: OpenRun, above: OpenDirectory, name: bytes, uid: int, mode: int, flags: int, arrivals: list[tuple[Inode, bytes]]
) -> int:
    """Create one of the trash's own directories, and return its number. No limit applies to it, and it inherits nothing."""
    own = inode_creation.new_inode(0, _DIR | mode, uid, 0, above.inode.volume, above.inode.ino, 0, 0)._replace(flags=flags)
    made = run.make(above, inode_creation.Template(own, is_dir=True, has_limits=False), name).inode
    assert made is not None
    run.settle()
    arrivals.append((above.inode, name))
    return made.ino


def _keep_name(txn: WriteTxn, ctx: Context, inode: Inode, name: bytes) -> Inode:
    key = keys.xattr(inode.ino, FULL_NAME)
    changed = xattrs.changed(inode, FULL_NAME, txn.get(key), name)
    ctx.accounting.change_inode(inode, changed)
    txn.put(key, name)
    return changed


# --- the trash as a whole ---------------------------------------------------------------------------------------------------


def of_volume(txn: ReadTxn, volume: int) -> codec.Trash | None:
    """The trash of a volume. After it is switched off, it remains until its last hour has expired."""
    value = txn.get(keys.trash(volume))
    return None if value is None else codec.decode_trash(value)


def origins(txn: ReadTxn, top: int) -> Iterator[int]:
    """The former directories of everything in the trash, read from the names there. `top` is the trash directory."""
    for _, hour in txn.scan(keys.listings(top)):
        for _, owner in txn.scan(keys.listings(codec.decode_listing(hour)[0])):
            for _, removed in txn.scan(keys.listings(codec.decode_listing(owner)[0])):
                yield origin_of(codec.decode_listing(removed)[2], None)[0]


def hidden_name(txn: ReadTxn, root: Inode) -> bytes:
    """The name that listings of a volume's root leave out, so that programs which walk the whole tree skip the trash."""
    return NAME if txn.get(keys.trash(root.volume)) is not None else b""


def switch(txn: WriteTxn, ctx: Context, root: Inode, days: int) -> Arrivals:
    """Keep removed files for `days` from now on. 0: nothing more is added, and the present contents expire as planned. EEXIST
    if something else is called `.trash`. Returns the entry added to the root, if any."""
    kept = of_volume(txn, root.volume)
    arrivals: list[tuple[Inode, bytes]] = []
    if not days:
        return ()
    if kept is None:
        if directory.find(txn, root.ino, NAME) is not None:
            raise FsError(errno.EEXIST, "the root of the volume has a .trash already; rename it")
        run = OpenRun(txn, ctx)
        kept = codec.Trash(_make_own(run, run.open(root.ino), NAME, 0, 0o755, IMMUTABLE | TRASH, arrivals), days)
        run.flush()
        ctx.accounting.move_tree(kept.ino, 0, ctx.wall_ns)
    txn.put(keys.trash(root.volume), codec.encode_trash(kept.ino, days))
    return tuple(arrivals)


def due(txn: ReadTxn, volume: int, now_ns: int, limit: int) -> list[tuple[bytes, int, int]]:
    """At most `limit` hours that have expired at the steady time `now_ns`: name, cookie, inode."""
    kept = of_volume(txn, volume)
    if kept is None:
        return []
    latest_ns = now_ns - kept.days * _DAY_S * _NS
    found = []
    for key, value in islice(txn.scan(keys.listings(kept.ino)), limit):
        ino, _, name = codec.decode_listing(value)
        if load_known(txn, ino).btime_ns > latest_ns:  # they are listed in order of creation
            break
        found.append((name, keys.number_at(key, 9), int(ino)))
    return found


def has_work(txn: ReadTxn, volume: int, now_ns: int) -> bool:
    """Whether a Sweep would find something to do."""
    if next(tree_removal.of_volume(txn, volume), None) is not None or due(txn, volume, now_ns, 1):
        return True
    kept = of_volume(txn, volume)
    return kept is not None and not ledger(txn, volume).settings.trash_days and directory.is_empty(txn, kept.ino)


def expire(txn: WriteTxn, ctx: Context, volume: int, limit: int) -> Arrivals:
    """Detach expired hours from the trash, so that they are removed (tree_removal.py). If the trash was switched off and is
    empty, remove it too. Returns the removed entries with their directories."""
    kept = of_volume(txn, volume)
    if kept is None:
        return ()
    hours = due(txn, volume, ctx.entry_ns, limit)
    for name, cookie, ino in hours:
        directory.delete_entry(txn, kept.ino, name, cookie)
        directory.store(txn, tree_removal.detach(txn, ctx, load_known(txn, ino)))
    own = load_known(txn, kept.ino)
    if hours:
        own = directory.touched(own, ctx, subdirs=-len(hours))
        directory.store(txn, own)
        return tuple([(own, name) for name, _, _ in hours])
    if ctx.accounting.settings(volume).trash_days or not directory.is_empty(txn, kept.ino):
        return ()
    return ((_end(txn, ctx, own), NAME),)


def evict(txn: WriteTxn, ctx: Context, work: tree_removal.TreeRemoval, volume: int, ino: int) -> Arrivals:
    """Delete an entry of the trash before its time, if it still is one. A directory is only detached. Returns the removed
    entries with their directories."""
    removal = budgets.find(txn, ino)
    if removal is None or removal.stage is not Stage.KEPT or removal.volume != volume:
        return ()
    inode = load_known(txn, ino)
    label = label_at(txn, inode, removal)
    directory.delete_entry(txn, inode.parent, label, removal.cookie)
    if inode.is_dir:
        directory.store(txn, tree_removal.detach(txn, ctx, inode))
        work.left -= 1
    else:
        work.remove_file(inode, inode.parent)
        if ino in work.survivors and ctx.accounting.accounts.has_tree(origin := origin_of(label, None)[0]):
            txn.put(keys.orphan(ino), orphan_mark.encode(work.above(origin)))  # for a tenant that has it open
    place = directory.touched(load_known(txn, inode.parent), ctx, subdirs=-int(inode.is_dir))
    directory.store(txn, place)
    if place.next_cookie != removal.cookie + 1 or not directory.is_empty(txn, place.ino):
        return ((place, label),)
    name = b"%d" % place.uid
    directory.delete_entry(txn, place.parent, name, directory.find_existing(txn, place.parent, name).cookie)
    directory.store(txn, tree_removal.detach(txn, ctx, place))
    hour = directory.touched(load_known(txn, place.parent), ctx, subdirs=-1)
    directory.store(txn, hour)
    return ((place, label), (hour, name))


def _end(txn: WriteTxn, ctx: Context, own: Inode) -> Inode:
    """Remove the trash, which was switched off and is empty, so that its name is free again. Returns the changed root."""
    entry = directory.find_existing(txn, own.parent, NAME)
    directory.delete_entry(txn, own.parent, NAME, entry.cookie)
    root = directory.touched(load_known(txn, own.parent), ctx, subdirs=-1)
    directory.store(txn, root)
    directory.store(txn, directory.lose_directory(txn, ctx, own))
    txn.delete(keys.trash(own.volume))
    return root
