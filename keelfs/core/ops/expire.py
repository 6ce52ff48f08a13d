"""expire: remove a name for which a rule of a policy is due. Result: as of remove_tree.

The leader has walked the tree some time ago, so the operation checks again all that the decision rests on (ESTALE). Only the
leader knows which files are open, and that nothing inside a unit has changed (metaserver/lifecycle/expiry.py).

It differs from remove_tree in three ways:
 - It deletes nothing permanently, and pushes nothing out of the trash. ENOTSUP: there is no trash. EDQUOT: a budget is full.
   EFBIG: the file is larger than a budget. EMLINK: its other names are in removed trees, so it would be deleted with them.
 - The directory keeps its mtime, by which keep=N orders entries.
 - A file with other names keeps its ctime, or each name would take a whole period to expire.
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
from keelfs.core.model import SYMLINK_TYPE, Inode
from keelfs.core.space.accounting import UsageAccounting
from keelfs.core.tree import directory, trash
from keelfs.core.tree.open_run import OpenRun, RunOfOne
from keelfs.core.txn import ReadTxn

#: A unit waits for the next pass if more entries than this have arrived beside it since it was judged.
_ARRIVALS_MAX: Final = 1024


def proposal(policy: DirectoryPolicy, found: DueEntry) -> Expire:
    """The operation that removes an entry."""
    way = way_to(found.entry)
    levels = {step.directory.inode.ino: level for level, step in enumerate(way)}
    newer = tuple(number for one in found.newer for number in (levels[one.directory.inode.ino], one.cookie))
    cookies, digest = tuple(step.cookie for step in way), _digest(policy, way, found.newer)
    op = Expire(found.entry.directory.inode.ino, found.entry.name, found.rule.text, cookies, newer, digest)
    if found.unit is None:
        return op
    next_cookies = tuple(step.directory.inode.next_cookie for step in way[-2:])
    return replace(op, unit_parts=found.unit.parts, next_cookies=next_cookies)


def way_to(entry: WalkedEntry) -> list[WalkedEntry]:
    """The entries from the top of a walk down to this one."""
    way, at = [entry], entry.directory
    while at.above is not None:
        way.append(WalkedEntry(at.above, at.name, at.cookie, at.inode))
        at = at.above
    return way[::-1]


@RunOfOne
def apply(run: OpenRun, op: Expire) -> Result:
    txn, ctx, place = run.txn, run.ctx, run.enter(op.parent, ROOT)
    ctx.accounting.settle()  # the checks read accounts that earlier operations of the entry may have changed
    volume, mtime_ns = place.inode.volume, place.inode.mtime_ns
    entry, newer = require_due(txn, op, volume, clock.cutoffs(txn, volume, ctx.entry_ns, ctx.wall_ns))
    if op.next_cookies:
        _require_superseded(txn, op, entry, newer)
    inode = require_removable(txn, ctx.accounting, op.parent, entry.inode.ino, None)
    if has_links(inode):
        lost: trash.Lost | None = trash.Lost(directory.lose_name(txn, ctx, inode, op.parent)._replace(ctime_ns=inode.ctime_ns))
    else:
        lost = trash.keep(run, inode, place, op.name)
    if lost is None:  # not raised, because the run must store the directories that the trash may have made
        return Result(errno.EDQUOT, "the trash has no room in this hour")
    directory.delete_entry(txn, op.parent, op.name, entry.cookie)
    run.store(lost.inode)
    place.inode = run.touch(place, -inode.is_dir)._replace(mtime_ns=mtime_ns)
    return Result(0, "", lost.inode, place.inode, arrivals=lost.arrivals)


def require_removable(txn: ReadTxn, accounting: UsageAccounting, parent: int, ino: int, unit: Unit | None) -> Inode:
    """Return the inode if a policy may take its name in `parent`. The leader asks first, so that it logs few refusals.
    Only the leader has the `unit`."""
    inode, above = load(txn, ino), load(txn, parent)
    if not inode.nlink or not above.nlink:
        raise _changed()
    permission.require_removal(txn, above, inode, ROOT)
    if unit is not None and unit.is_protected:
        raise FsError(errno.EPERM, f"directory {ino} contains something that a policy must not remove")
    if not accounting.settings(inode.volume).trash_days or trash.of_volume(txn, inode.volume) is None:
        raise FsError(errno.ENOTSUP, "the volume has no trash")
    if not has_links(inode):
        accounting.removals.require_room(inode, parent)
        for uid, gid in sorted(unit.owners - {(inode.uid, inode.gid)}) if unit else ():  # their budgets take their files
            accounting.removals.require_room(inode._replace(uid=uid, gid=gid), parent)
    elif any(one != parent for one in parents_of(txn, inode)):
        root, others = accounting.above(parent)[-1], (one for one in parents_of(txn, inode) if one != parent)
        if not any(root in chain for _, chain in climb(others, accounting.accounts.parent_of)):
            raise FsError(errno.EMLINK, f"the other names of inode {ino} are in removed trees")
    return inode


def require_due(txn: ReadTxn, op: Expire, volume: int, cutoffs: clock.Cutoffs) -> tuple[WalkedEntry, list[WalkedEntry]]:
    """Follow the leader's way again. Return the entry at its end and the newer ones, if the rule is still due. The caller
    checks the contents of a unit."""
    top = policy_index.nearest(txn, volume, op.parent)
    if not top or not op.path_cookies or (policy := rules.of(txn, start := load_known(txn, top))) is None:
        raise _changed()
    way = [_entry(txn, walk.top(txn, start), op.path_cookies[0])]
    for cookie in op.path_cookies[1:]:
        way.append(_entry(txn, walk.enter(txn, way[-1]), cookie))
    places = zip(op.newer[::2], op.newer[1::2], strict=False)
    entry, newer = way[-1], [_entry(txn, way[level].directory, cookie) for level, cookie in places if level < len(way)]
    rule = next((one for one in policy.rules if one.text == op.rule), None)
    without_unit = Expire(op.parent, op.name, op.rule, op.path_cookies, op.newer, op.digest)
    if rule is None or proposal(policy, DueEntry(entry, rule, (tuple(newer),))) != without_unit:
        raise _changed()
    if any(rules.of(txn, step.inode) is not None for step in way) or not all(units.holds_data(txn, one.inode) for one in newer):
        raise _changed()
    matcher = FileMatcher(rule.selection, cutoffs, UseMap(txn, volume))
    if rule.keep is None and not matcher.matches_inode(entry.inode, entry.directory.moved_ns):
        raise _changed()
    return entry, newer


def _require_superseded(txn: ReadTxn, op: Expire, top: WalkedEntry, newer: Sequence[WalkedEntry]) -> None:
    """Check that the newer units still have enough files, and that no new link names this one."""
    siblings = (entry.inode for entry in newer if entry.directory is top.directory)
    if not all(units.holds_data(txn, inode, op.unit_parts) for inode in siblings):
        raise _changed()
    for step, next_cookie in zip(way_to(top)[-2:], op.next_cookies, strict=False):
        parent = step.directory.inode.ino
        for count, (_, listed) in enumerate(txn.scan(keys.listings(parent), keys.listing(parent, max(next_cookie - 1, 0)))):
            ino, kind, _ = codec.decode_listing(listed)
            if count == _ARRIVALS_MAX or (kind == SYMLINK_TYPE and top.name in units.names_in_link(txn, ino)):
                raise _changed()


def _entry(txn: ReadTxn, parent: WalkedDirectory | None, cookie: int) -> WalkedEntry:
    if parent is None or (listed := txn.get(keys.listing(parent.inode.ino, cookie))) is None:
        raise _changed()
    ino, _, name = codec.decode_listing(listed)
    return WalkedEntry(parent, name, cookie, load_known(txn, ino))


def _digest(policy: DirectoryPolicy, way: Sequence[WalkedEntry], newer: Sequence[WalkedEntry]) -> bytes:
    """Hash what must not change. That excludes the times of newer entries, which a job may still be writing."""
    compared, last = {one.directory.inode.ino for one in newer}, way[-1].inode
    parts = [policy.text.encode(), b"%d %d %d" % (last.ctime_ns, last.data_version, way[-1].directory.moved_ns)]
    parts += [b"%d %d %s" % (one.inode.ino, one.inode.uid, one.name) for one in (*way, *newer)]
    parts += [b"%d" % one.inode.mtime_ns for one in way if one.directory.inode.ino in compared]
    return hashlib.sha256(b"\0".join(parts)).digest()[:16]


def _changed() -> FsError:
    return FsError(errno.ESTALE, "the file, its place or its policy has changed since it was found")
