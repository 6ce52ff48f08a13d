"""recharge: charge the next directories in a hard-linked file's backlog for its current size (accounting.py).

Does nothing if the file has no backlog. ENOSPC if the usage of a directory would overflow.
"""

from __future__ import annotations

from keelfs.core import codec, keys
from keelfs.core.context import Context, load_known
from keelfs.core.entry import Recharge, Result
from keelfs.core.txn import WriteTxn


def apply(txn: WriteTxn, ctx: Context, op: Recharge) -> Result:
    key = keys.backlog(op.ino)
    value = txn.get(key)
    if value is None:
        return Result()
    after, again = codec.decode_backlog(value)
    last = ctx.accounting.recharge(load_known(txn, op.ino), after)
    if last or again:
        txn.put(key, codec.encode_backlog(last, again=again and bool(last)))
    else:
        txn.delete(key)
    return Result()
