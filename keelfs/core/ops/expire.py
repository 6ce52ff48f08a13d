"""expire: remove a name for which a rule of a policy is due. Result: the same as for remove_tree.

The leader's walk of the tree may be out of date, so the operation rechecks everything that the decision was based on, and fails
with ESTALE on a difference. Two conditions are checked only by the leader: that no file is open, and that nothing inside a unit
has changed (metaserver/lifecycle/expiry.py).

It differs from remove_tree in three ways:

- It deletes nothing permanently, and evicts nothing from the trash. Instead, it fails with ENOTSUP if there is no trash, with
  EDQUOT if a budget is full, and with EFBIG if the file is larger than a budget. It fails with EMLINK if the file's other names
  are in removed trees, because it would be deleted with them.
- The parent directory keeps its mtime, because rules with keep=N order entries by their mtimes.
- A file with other names keeps its ctime. Otherwise each removal would reset the file's age, and the next name would have to
  wait for the rule's full age again.
"""

from __future__ import annotations

import errno
import hashlib
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.context import load, load_known
from keelfs.core.entry import ROOT, Expire, Result
from keelfs.core.errors import FsError
from keelfs.core.inode import permission
from keelfs.core.inode.ancestors import climb, has_links, parents_of
from keelfs.core.lifecycle import clock, policy_index, rules, units, walk
from keelfs.core.lifecycle.due import DueEntry
from keelfs.core.lifecycle.rules import DirectoryPolicy
from keelfs.core.lifecycle.selection import FileMatcher
from keelfs.core.lifecycle.units import Unit
from keelfs.core.lifecycle.uses import UseMap
from keelfs.core.lifecycle.walk import WalkedDirectory, WalkedEntry
from keelfs.core.model import RELINK_COOKIES, SYMLINK_TYPE, Inode
from keelfs.core.space.accounting import UsageAccounting
from keelfs.core.tree import directory, trash
from keelfs.core.tree.open_run import OpenRun, RunOfOne
from keelfs.core.txn import ReadTxn

#: A unit waits for the next pass if more than this many entries beside it must be checked for new symbolic links.
_ARRIVALS_MAX: Final = 1024


def proposal(policy: DirectoryPolicy, due: DueEntry) -> Expire:
    """Return the operation that removes a due entry."""
    path = path_to(due.entry)
    levels = {step.directory.inode.ino: level for level, step in enumerate(path)}
    newer = tuple(number for entry in due.newer for number in (levels[entry.directory.inode.ino], entry.cookie))
    cookies = tuple(step.cookie for step in path)
    digest = _digest(policy, path, due.newer)
    op = Expire(due.entry.directory.inode.ino, due.entry.name, due.rule.text, cookies, newer, digest)
    if due.unit is None:
        return op
    next_cookies = tuple(step.directory.inode.next_cookie for step in path[-2:])
    return replace(op, unit_parts=due.unit.parts, next_cookies=next_cookies)


def path_to(entry: WalkedEntry) -> list[WalkedEntry]:
    """Return the entries on the path from the top of the walk down to and including `entry`."""
    path, ancestor = [entry], entry.directory
    while ancestor.above is not None:
        path.append(WalkedEntry(ancestor.above, ancestor.name, ancestor.cookie, ancestor.inode))
        ancestor = ancestor.above
    return path[::-1]


@RunOfOne
def apply(run: OpenRun, op: Expire) -> Result:
    txn, ctx = run.txn, run.ctx
    parent = run.enter(op.parent, ROOT)
    # Write the cached accounts to the state first. The checks below read them there, and would otherwise miss the changes of
    # earlier operations in this entry.
    ctx.accounting.settle()
    volume, mtime_ns = parent.inode.volume, parent.inode.mtime_ns
    entry, newer = require_due(txn, op, volume, clock.cutoffs(txn, volume, ctx.entry_ns, ctx.wall_ns))
    if op.next_cookies:
        _require_superseded(txn, op, entry, newer)
    inode = require_removable(txn, ctx.accounting, op.parent, entry.inode.ino, None)
    if has_links(inode):
        unlinked = directory.lose_name(txn, ctx, inode, op.parent)
        removal: trash.Lost | None = trash.Lost(unlinked._replace(ctime_ns=inode.ctime_ns))
    else:
        removal = trash.keep(run, inode, parent, op.name)
    if removal is None:
        # Return the error instead of raising it: the run must still store any directories that were created in the trash.
        return Result(errno.EDQUOT, "the trash has no room in this hour")
    directory.delete_entry(txn, op.parent, op.name, entry.cookie)
    run.store(removal.inode)
    parent.inode = run.touch(parent, -inode.is_dir)._replace(mtime_ns=mtime_ns)
    return Result(0, "", removal.inode, parent.inode, arrivals=removal.arrivals)


def require_removable(txn: ReadTxn, accounting: UsageAccounting, parent: int, ino: int, unit: Unit | None) -> Inode:
    """Return the inode if a policy may remove its name from `parent`. Raises FsError otherwise.

    The leader also calls this before it proposes the operation, so that few refused operations enter the log. Only the leader
    passes a `unit`.
    """
    inode, parent_inode = load(txn, ino), load(txn, parent)
    if not inode.nlink or not parent_inode.nlink:
        raise _stale_error()
    permission.require_removal(txn, parent_inode, inode, ROOT)
    if unit is not None and unit.is_protected:
        raise FsError(errno.EPERM, f"directory {ino} contains something that a policy must not remove")
    if not accounting.settings(inode.volume).trash_days or trash.of_volume(txn, inode.volume) is None:
        raise FsError(errno.ENOTSUP, "the volume has no trash")
    if not has_links(inode):
        accounting.removals.require_room(inode, parent)
        if unit:
            # Files in the unit that have other owners are charged to the budgets of those owners.
            for uid, gid in sorted(unit.owners - {(inode.uid, inode.gid)}):
                accounting.removals.require_room(inode._replace(uid=uid, gid=gid), parent)
    elif any(link_parent != parent for link_parent in parents_of(txn, inode)):
        root = accounting.above(parent)[-1]
        others = (link_parent for link_parent in parents_of(txn, inode) if link_parent != parent)
        if not any(root in chain for _, chain in climb(others, accounting.accounts.parent_of)):
            raise FsError(errno.EMLINK, f"the other names of inode {ino} are in removed trees")
    return inode


def require_due(txn: ReadTxn, op: Expire, volume: int, cutoffs: clock.Cutoffs) -> tuple[WalkedEntry, list[WalkedEntry]]:
    """Resolve the operation's path again, and return the entry at its end and the newer entries that supersede it.

    Raises ESTALE unless the rule is still due. The caller checks the contents of a unit.
    """
    top = policy_index.nearest(txn, volume, op.parent)
    if not top or not op.path_cookies:
        raise _stale_error()
    start = load_known(txn, top)
    if (policy := rules.of(txn, start)) is None:
        raise _stale_error()
    path = [_entry(txn, walk.top(txn, start), op.path_cookies[0])]
    for cookie in op.path_cookies[1:]:
        path.append(_entry(txn, walk.enter(txn, path[-1]), cookie))
    positions = zip(op.newer[::2], op.newer[1::2], strict=False)
    entry = path[-1]
    newer = [_entry(txn, path[level].directory, cookie) for level, cookie in positions if level < len(path)]
    rule = next((candidate for candidate in policy.rules if candidate.text == op.rule), None)
    without_unit = Expire(op.parent, op.name, op.rule, op.path_cookies, op.newer, op.digest)
    if rule is None or proposal(policy, DueEntry(entry, rule, (tuple(newer),))) != without_unit:
        raise _stale_error()
    if any(rules.of(txn, step.inode) is not None for step in path):
        raise _stale_error()
    if not all(units.holds_data(txn, successor.inode) for successor in newer):
        raise _stale_error()
    matcher = FileMatcher(rule.selection, cutoffs, UseMap(txn, volume))
    if rule.keep is None and not matcher.matches_inode(entry.inode, entry.directory.moved_ns):
        raise _stale_error()
    return entry, newer


def _require_superseded(txn: ReadTxn, op: Expire, top: WalkedEntry, newer: Sequence[WalkedEntry]) -> None:
    """Raise ESTALE unless the newer units still have enough files, and no new symbolic link refers to the unit `top`."""
    siblings = (entry.inode for entry in newer if entry.directory is top.directory)
    if not all(units.holds_data(txn, inode, op.unit_parts) for inode in siblings):
        raise _stale_error()
    for step, next_cookie in zip(path_to(top)[-2:], op.next_cookies, strict=False):
        parent = step.directory.inode.ino
        after = max(next_cookie - 1, 0)
        if step.directory.inode.next_cookie >= next_cookie + RELINK_COOKIES:
            after = 0  # a new link may have the cookie of a name that it has replaced
        for count, (_, listing) in enumerate(txn.scan(keys.listings(parent), keys.listing(parent, after))):
            ino, kind, _ = codec.decode_listing(listing)
            if count == _ARRIVALS_MAX or (kind == SYMLINK_TYPE and top.name in units.names_in_link(txn, ino)):
                raise _stale_error()


def _entry(txn: ReadTxn, parent: WalkedDirectory | None, cookie: int) -> WalkedEntry:
    if parent is None or (listing := txn.get(keys.listing(parent.inode.ino, cookie))) is None:
        raise _stale_error()
    ino, _, name = codec.decode_listing(listing)
    return WalkedEntry(parent, name, cookie, load_known(txn, ino))


def _digest(policy: DirectoryPolicy, path: Sequence[WalkedEntry], newer: Sequence[WalkedEntry]) -> bytes:
    """Hash the state that the decision to expire was based on.

    The times of the newer entries are left out, because a job may still be writing to them.
    """
    compared_dirs = {entry.directory.inode.ino for entry in newer}
    target = path[-1].inode
    parts = [policy.text.encode(), b"%d %d %d" % (target.ctime_ns, target.data_version, path[-1].directory.moved_ns)]
    parts += [b"%d %d %s" % (entry.inode.ino, entry.inode.uid, entry.name) for entry in (*path, *newer)]
    parts += [b"%d" % entry.inode.mtime_ns for entry in path if entry.directory.inode.ino in compared_dirs]
    return hashlib.sha256(b"\0".join(parts)).digest()[:16]


def _stale_error() -> FsError:
    return FsError(errno.ESTALE, "the file, its location or its policy has changed since it was found")
