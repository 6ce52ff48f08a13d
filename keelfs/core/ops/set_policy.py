"""set_policy: set, replace or remove the policy of a directory (lifecycle/rules.py). Result: inode.

Quotas are not checked, because a full directory is where a policy is needed most.
"""

from __future__ import annotations

import errno

from keelfs.core import codec, keys
from keelfs.core.context import Context, load_volume
from keelfs.core.entry import ROOT, Result, SetPolicy
from keelfs.core.errors import FsError
from keelfs.core.inode import usage, xattrs
from keelfs.core.inode.inode_flags import require_no_junction
from keelfs.core.lifecycle import rules
from keelfs.core.lifecycle.classes import StoreClasses
from keelfs.core.tree import directory
from keelfs.core.txn import ReadTxn, WriteTxn


def apply(txn: WriteTxn, ctx: Context, op: SetPolicy) -> Result:
    before = directory.enter(txn, ctx, op.ino, ROOT)
    key = keys.xattr(op.ino, xattrs.POLICY)
    load_volume(txn, before.volume)
    require_no_junction(before)
    if not before.nlink or directory.is_removed(txn, before.volume, ctx.accounting.above(op.ino)):
        raise FsError(errno.ENOENT, f"directory {op.ino} was removed")
    ctx.accounting.settle()
    text = parse_for_volume(txn, before.volume, op.policy).text.encode() if op.policy else None
    after = xattrs.changed(before, xattrs.POLICY, txn.get(key), text)._replace(ctime_ns=ctx.now_ns, version=ctx.version)
    if text is None:
        txn.delete(key)
        txn.delete(keys.policy(before.volume, op.ino))
    else:
        xattrs.require_capacity(before, after)
        txn.put(key, text)
        txn.put(keys.policy(before.volume, op.ino), codec.MARK)
    ctx.accounting.change_inode(before, after)
    directory.store(txn, after)
    return Result(inode=after)


def parse_for_volume(txn: ReadTxn, volume: int, text: str) -> rules.DirectoryPolicy:
    """Parse a policy, and check that the volume has the trash and storage classes that it needs. Raises FsError (EINVAL)."""
    policy = rules.parse(text)
    if any(rule.removes for rule in policy.rules) and not usage.ledger(txn, volume).settings.trash_days:
        reason = "a policy removes files only into the trash, which is off; run `keelfs volume set --trash-days 1` first"
        raise FsError(errno.EINVAL, reason)
    classes = StoreClasses.of(load_volume(txn, volume).settings_json)
    used_classes = [(rule.storage_class, False) for rule in policy.rules] + [(policy.write_class, True)]
    for name, for_new_data in used_classes:
        if name and (reason := classes.objection(name, for_new_data=for_new_data)):
            raise FsError(errno.EINVAL, reason)
    return policy
