"""Distinguishes a session's own late writes from the writes of other sessions (invariant L4).

A change is *late* if the lease or the session under which the mount accepted it may have ended. It is either journaled, and
then has `at_ns`, or it commits data that was buffered before the session expired.

Another session has written a file if its contents are newer than all of these versions:

    `Item.seen`              what the mount knew when it made the change
    `Acked.leased_until`     the session's last change that arrived while its leases held; only for a journal
    `keys.LATE_WRITES`       the session's last late write of the file, unless that has merged with another session's write

The last two are the versions of whole log entries. The leader therefore ends an entry after a late change, so that no other
session's write shares its version (metaserver/replica/writes.py).

The leader checks a journaled change for conflicts before logging it (metaserver/lease/conflicts.py). A commit of buffered data
is checked in `apply` instead, because the outcome depends on the commits that were sent before it.

The records of a session's late writes are spread over PAGES keys, called pages, and are deleted with the session. A full page
drops its oldest file, which at worst causes a needless refusal. The record of a removed file does no harm, because inode
numbers are never reused.
"""

from __future__ import annotations

import errno
from collections.abc import Callable
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.context import Context
from keelfs.core.entry import CommitSlices, Item, Result, steps_of
from keelfs.core.txn import ReadTxn, WriteTxn

#: A special value of `Item.seen`, which makes the commit conflict with any contents.
NOTHING_SEEN: Final = 1
REWRITTEN: Final = "another mount has written the file"
#: Together, the pages have room for twice as many files as a journal has changes. Each page is small, because every late write
#: rewrites a whole page.
PAGES: Final = 256
PAGE_FILES: Final = 32


def is_rewritten(txn: ReadTxn, session: int, ino: int, seen: int, *, is_journaled: bool = True) -> bool:
    """Whether another session has written the file since the version `seen`."""
    value = txn.get(keys.session_acked(session))
    acked = codec.Acked(0, 0) if value is None else codec.decode_acked(value)
    version = _data_version(txn, acked.volume, ino)
    if version <= max(seen, acked.leased_until if is_journaled else 0):
        return False
    return (seen == NOTHING_SEEN and not is_journaled) or version > _page(txn, session, ino).get(ino, 0)


def apply(txn: WriteTxn, ctx: Context, item: Item, run: Callable[[], Result]) -> Result:
    """Apply a late change by calling `run`. Record each file that it writes, unless another session has written that file."""
    op = item.op
    is_journaled = bool(item.at_ns)
    # A Run has no `seen`, and needs none, because it writes only new files.
    inos = [ino for step in steps_of(op) if (ino := getattr(step, "ino", 0))]
    untouched = [ino for ino in inos if not is_rewritten(txn, item.session, ino, item.seen, is_journaled=is_journaled)]
    if type(op) is CommitSlices and not is_journaled:
        # An append overwrites nothing, so it may follow another session's write. Any other commit could destroy that write.
        may_merge = op.append and item.seen != NOTHING_SEEN
        if not (untouched or may_merge):
            return Result(errno.EIO, REWRITTEN)
    result = run()
    # Without this record, the session's next late change would mistake this write for another session's.
    for ino in () if result.errno else untouched:
        if _data_version(txn, ctx.volume, ino) == ctx.version:
            _record(txn, item.session, ino, ctx.version)
    return result


def record_resent(txn: WriteTxn, item: Item, original: Result) -> None:
    """Record a commit that was applied in time, but is sent again after its session has expired.

    Another session's write may have the same version as the commit. That does not break L4, because such a write came before
    the expiry.
    """
    if type(item.op) is CommitSlices and not (item.at_ns or item.op.append) and original.inode is not None:
        _record(txn, item.session, original.inode.ino, original.inode.data_version)


def _data_version(txn: ReadTxn, volume: int, ino: int) -> int:
    """Return the version of a file's contents, or 0 if the volume has no such file.

    Files of other volumes must not affect the result, because volumes are independent (volumes.py).
    """
    inode = None if (value := txn.get(keys.inode(ino))) is None else codec.decode_inode(ino, value)
    return inode.data_version if inode is not None and inode.is_reg and inode.volume == volume else 0


def _page(txn: ReadTxn, session: int, ino: int) -> dict[int, int]:
    """Return the page for `ino`, which maps inodes to the versions of their last late writes, oldest first."""
    return dict(codec.decode_ranges(txn.get(keys.late_writes(session, ino % PAGES)) or codec.MARK))


def _record(txn: WriteTxn, session: int, ino: int, version: int) -> None:
    page = _page(txn, session, ino)
    page[ino] = max(page.pop(ino, 0), version)
    txn.put(keys.late_writes(session, ino % PAGES), codec.encode_ranges([*page.items()][-PAGE_FILES:]))
