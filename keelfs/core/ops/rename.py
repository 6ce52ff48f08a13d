"""rename: plain, RENAME_NOREPLACE, RENAME_EXCHANGE, RENAME_WHITEOUT. Result: inode (moved), parent, parent2 (if another
directory), other, first (the new cookie, if the entry comes from another directory).

Errors have the order of renameat2(2) in Linux: EINVAL for flags, both directories, EXDEV, EBUSY for "." and "..", ENOENT for
the source, EEXIST or ENOENT by the flags, EINVAL for a move into the own subtree, ENOTEMPTY onto an ancestor. If both names are
the same file, nothing happens. Then come permissions, types, EMLINK and ENOTEMPTY, and last EDQUOT if a directory has no room
for what is moved to it and ENAMETOOLONG if a tree would be too deep.

An entry that stays in its directory keeps its cookie, so a listing in progress sees it once. An entry from another directory
gets a new cookie. An exchange leaves the cookies with the names.

A whiteout is a character device 0:0 under the old name. overlayfs requests one if the name would otherwise show an entry of a
lower layer. It is a new inode, so inode limits may refuse it.
"""

from __future__ import annotations

import errno
from typing import Final, NamedTuple

from keelfs.core.context import Context
from keelfs.core.entry import RENAME_EXCHANGE, RENAME_NOREPLACE, RENAME_WHITEOUT, Arrivals, Rename, Result
from keelfs.core.errors import FsError
from keelfs.core.inode.inode_flags import TRASHED
from keelfs.core.inode.permission import WRITE, require
from keelfs.core.inode.protection import Loss, Losses
from keelfs.core.inode.usage import Cost
from keelfs.core.model import DEPTH_MAX, LEASED_LEVELS, LINK_MAX, RENAME_RESTORE, Dentry, Inode
from keelfs.core.naming import MAKE, RENAME, refuse_dots, require_name
from keelfs.core.tree import barriers, directory, trash
from keelfs.core.tree.inode_creation import Template
from keelfs.core.tree.open_run import OpenDirectory, OpenRun, RunOfOne
from keelfs.core.txn import ReadTxn

_DIR: Final = 4
_CHARACTER_DEVICE: Final = 0o020000
_FLAGS: Final = (0, RENAME_NOREPLACE, RENAME_EXCHANGE, RENAME_WHITEOUT, RENAME_NOREPLACE | RENAME_WHITEOUT, RENAME_RESTORE)


class _Move(NamedTuple):
    """The directories (one object if they are the same), entries and inodes of a rename."""

    source: OpenDirectory
    target: OpenDirectory
    entry: Dentry
    inode: Inode
    there: Dentry | None
    victim: Inode | None


@RunOfOne
def apply(run: OpenRun, op: Rename) -> Result:
    if op.flags not in _FLAGS:
        raise FsError(errno.EINVAL, f"rename flags {op.flags:#x}")
    txn, ctx, move = run.txn, run.ctx, _find(run, op)
    source, target, _, inode, _, victim = move
    if victim is not None and victim.ino == inode.ino:
        return Result(0, "", inode, source.inode, None if source is target else target.inode)
    exchange = op.flags == RENAME_EXCHANGE
    _require_permission(run, move, exchange, op)
    if source is not target:
        _require_links(move, exchange)
    if not exchange and victim is not None and victim.is_dir and not directory.is_empty(txn, victim.ino):
        raise FsError(errno.ENOTEMPTY, f"directory {victim.ino} is not empty")
    if source is not target:
        _require_quota(txn, ctx, move, exchange)
    whiteout = _whiteout(run, source) if op.flags & RENAME_WHITEOUT else None
    if source is not target:
        _require_depth(txn, ctx, inode, source.inode, target.inode)
        if exchange and victim is not None:
            _require_depth(txn, ctx, victim, target.inode, source.inode)
    if op.flags == RENAME_RESTORE and inode.flags & TRASHED:
        confined = barriers.confine_restored(txn, ctx, inode, op.parent2, op.cred.uid)
        losses = Losses().add([Loss.NARROWED] if confined != inode else [])
        return _replace(run, op, move._replace(inode=confined), None)._replace(detail=losses.encode())
    return _exchange(run, op, move) if exchange else _replace(run, op, move, whiteout)


def _whiteout(run: OpenRun, source: OpenDirectory) -> Template:
    directory.require_open(run.txn, run.ctx.accounting.above, source.inode, restoring=False)
    return run.template(source, _CHARACTER_DEVICE)


def _find(run: OpenRun, op: Rename) -> _Move:
    source = run.enter(op.parent, op.cred)
    target = source if op.parent2 == op.parent else run.enter(op.parent2, op.cred)
    if source.inode.volume != target.inode.volume:
        raise FsError(errno.EXDEV, "the directories are of different volumes")
    refuse_dots(op.name, RENAME)
    refuse_dots(op.name2, MAKE if op.flags & RENAME_NOREPLACE else RENAME)
    require_name(op.name, RENAME)
    entry = directory.find_existing(run.txn, op.parent, op.name)
    require_name(op.name2, RENAME)
    there = directory.find(run.txn, op.parent2, op.name2)
    if there is not None and op.flags & RENAME_NOREPLACE:
        raise FsError(errno.EEXIST, f"the new name exists in directory {op.parent2}")
    if there is None and op.flags == RENAME_EXCHANGE:
        raise FsError(errno.ENOENT, f"the new name does not exist in directory {op.parent2}")
    if source is not target and target.inode.nlink:
        if entry.type == _DIR and entry.ino in run.ctx.accounting.above(op.parent2):
            raise FsError(errno.EINVAL, f"directory {op.parent2} is inside directory {entry.ino}")
        if there is not None and there.type == _DIR and there.ino in run.ctx.accounting.above(op.parent):
            number = errno.EINVAL if op.flags == RENAME_EXCHANGE else errno.ENOTEMPTY
            raise FsError(number, f"directory {op.parent} is inside directory {there.ino}")
    victim = None if there is None else run.load(there.ino)
    return _Move(source, target, entry, run.load(entry.ino), there, victim)


def _require_permission(run: OpenRun, move: _Move, exchange: bool, op: Rename) -> None:
    """Check permissions (EACCES, EPERM). Types are checked where Linux does: with the permission to remove the replaced
    inode."""
    source, target, _, inode, _, victim = move
    restoring = not run.ctx.session  # users only take things out of the trash
    run.require_removal(source, inode)
    if victim is None:
        run.require_writable(target, restoring=restoring)
    else:
        run.require_removal(target, victim)
        for gains in (target, source) if exchange else (target,):
            run.require_writable(gains, restoring=restoring)
        if not exchange and inode.is_dir and not victim.is_dir:
            raise FsError(errno.ENOTDIR, f"inode {victim.ino} is not a directory, inode {inode.ino} is")
        if not exchange and victim.is_dir and not inode.is_dir:
            raise FsError(errno.EISDIR, f"inode {victim.ino} is a directory, inode {inode.ino} is not")
    if source is not target:
        for moved in (inode, victim if exchange else None):
            if moved is not None and moved.is_dir:
                require(run.txn, moved, WRITE, op.cred)


def _require_links(move: _Move, exchange: bool) -> None:
    """EMLINK if one of two directories would get a subdirectory too many."""
    source, target, _, inode, _, victim = move
    comes = inode.is_dir and not (victim is not None and victim.is_dir)
    goes = exchange and victim is not None and victim.is_dir and not inode.is_dir
    for gains, place in ((comes, target.inode), (goes, source.inode)):
        if gains and place.nlink >= LINK_MAX:
            raise FsError(errno.EMLINK, f"directory {place.ino} has {place.nlink} links")


def _require_quota(txn: ReadTxn, ctx: Context, move: _Move, exchange: bool) -> None:
    """Check the quota of every directory for the sum of what is added and removed."""
    source, target, inode, victim = move.source.inode, move.target.inode, move.inode, move.victim
    places = _carried(txn, ctx, inode, source, target)
    if victim is not None and exchange:
        places += _carried(txn, ctx, victim, target, source)
    elif victim is not None:
        places.append((target.ino, Cost().plus(directory.cost_to_lose(txn, ctx, victim, target.ino), -1)))
    ctx.accounting.require_directories(places)
    if inode.flags & TRASHED:
        ctx.accounting.require_release(inode)


def _carried(txn: ReadTxn, ctx: Context, inode: Inode, source: Inode, target: Inode) -> list[tuple[int, Cost]]:
    """The cost that a moved name takes from one directory and adds to the other."""
    lost = Cost().plus(directory.cost_to_lose(txn, ctx, inode, source.ino), -1)
    return [(source.ino, lost), (target.ino, directory.cost_to_gain(txn, ctx, inode, target.ino))]


def _require_depth(txn: ReadTxn, ctx: Context, inode: Inode, source: Inode, target: Inode) -> None:
    """Check a directory that moves down, or leaves the trash, whose own levels had no limit. Another mount may hold a
    subdirectory and have made LEASED_LEVELS more below it. These cannot be refused any more, so they need room."""
    if not inode.is_dir:
        return
    above, depth = ctx.accounting.above(source.ino), len(ctx.accounting.above(target.ino))
    is_removed = directory.is_removed(txn, inode.volume, above)
    if is_removed or depth > len(above):
        spare = 0 if is_removed or inode.nlink == 2 else LEASED_LEVELS
        ctx.accounting.require_height(inode.ino, DEPTH_MAX - spare - depth)


def _replace(run: OpenRun, op: Rename, move: _Move, whiteout: Template | None) -> Result:
    txn, (source, target, entry, inode, there, victim) = run.txn, move
    directory.delete_entry(txn, op.parent, op.name, entry.cookie)
    if whiteout is not None:
        run.make(source, whiteout, op.name)
    arrivals: Arrivals = ()
    if victim is not None and there is not None:
        directory.delete_entry(txn, op.parent2, op.name2, there.cookie)
        victim, arrivals = trash.lose_name(run, victim, target, op.name2)
        run.store(victim)
    cookie = entry.cookie if source is target else target.inode.next_cookie
    directory.put_entry(txn, op.parent2, op.name2, inode.ino, entry.type, cookie)
    run.store(inode := directory.move_name(txn, run.ctx, inode, op.parent, op.parent2))
    fewer = -1 if victim is not None and victim.is_dir else 0
    if source is target:
        return Result(0, "", inode, run.touch(source, fewer), None, victim, arrivals=arrivals)
    moved = 1 if inode.is_dir else 0
    parents = run.touch(source, -moved), run.touch(target, moved + fewer, cookie + 1)
    return Result(0, "", inode, *parents, victim, first=cookie, arrivals=arrivals)


def _exchange(run: OpenRun, op: Rename, move: _Move) -> Result:
    txn, (source, target, entry, inode, there, victim) = run.txn, move
    assert there is not None
    assert victim is not None
    directory.put_entry(txn, op.parent, op.name, victim.ino, there.type, entry.cookie)
    directory.put_entry(txn, op.parent2, op.name2, inode.ino, entry.type, there.cookie)
    run.store(inode := directory.move_name(txn, run.ctx, inode, op.parent, op.parent2))
    run.store(victim := directory.move_name(txn, run.ctx, victim, op.parent2, op.parent))
    if source is target:
        return Result(0, "", inode, run.touch(source), None, victim)
    shift = int(inode.is_dir) - int(victim.is_dir)
    return Result(0, "", inode, run.touch(source, -shift), run.touch(target, shift), victim)
