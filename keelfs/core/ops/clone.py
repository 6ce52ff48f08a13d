"""clone: link a completed copy into a directory. Result: inode (the copy's root), parent, first (the cookie), count (inodes).

grow_clone has built the copy for the same session and seq, from the state at one index. The copy was invisible until now, and
appears as a whole. If this operation is refused, the copy stays without a name and is dropped. The errors are EDQUOT if the
copy exceeds a directory's quota, ENAMETOOLONG if it would be too deep, and EINVAL if it would be inside itself.
"""

from __future__ import annotations

import errno

from keelfs.core import codec, keys
from keelfs.core.context import Context, load
from keelfs.core.entry import Clone, Result
from keelfs.core.errors import FsError
from keelfs.core.model import DEPTH_MAX, LINK_MAX
from keelfs.core.naming import MAKE
from keelfs.core.space.links import Shift
from keelfs.core.tree import directory
from keelfs.core.txn import WriteTxn


def apply(txn: WriteTxn, ctx: Context, op: Clone) -> Result:
    parent = directory.enter(txn, ctx, op.parent, op.cred)
    directory.require_free(txn, ctx.accounting.above, parent, op.name, MAKE, op.cred)
    key = keys.clone(ctx.session, ctx.seq)
    value = txn.get(key)
    if value is None:
        raise FsError(errno.ENOENT, f"no copy was made for seq {ctx.seq}")
    clone = codec.decode_clone(value)
    if clone.volume != parent.volume:
        raise FsError(errno.EXDEV, f"directory {parent.ino} belongs to another volume")
    if clone.first in ctx.accounting.above(parent.ino):
        raise FsError(errno.EINVAL, f"directory {parent.ino} was moved into the copy")
    top = load(txn, clone.first)
    if top.is_dir and parent.nlink >= LINK_MAX:
        raise FsError(errno.EMLINK, f"directory {parent.ino} has {parent.nlink} links")
    ctx.accounting.require_shifts([(parent.ino, ctx.accounting.cost_with_contents(top))], [Shift(parent.ino, top, 1)])
    if top.is_dir:
        ctx.accounting.require_height(top.ino, DEPTH_MAX - len(ctx.accounting.above(parent.ino)))
    txn.delete(key)
    cookie = parent.next_cookie
    directory.put_entry(txn, parent.ino, op.name, top.ino, top.mode >> 12, cookie)
    top = directory.move_name(txn, ctx, top, 0, parent.ino)
    directory.store(txn, top)
    parent = directory.touched(parent, ctx, subdirs=int(top.is_dir), next_cookie=cookie + 1)
    directory.store(txn, parent)
    return Result(0, op.losses, top, parent, first=cookie, count=clone.used)
