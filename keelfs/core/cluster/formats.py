"""The format of the state, which says what the log may contain and how it is applied.

All nodes must apply an entry in the same way, whichever release they run. So a release must increase NEWEST if it adds an
operation, reads a new field of an operation, or writes different bytes. It may use the new behavior only once the state has
that format.

`keelfs cluster finalize` raises the state's format when every member supports the new one. Until then a node can be downgraded.
The leader also raises the format before it creates a cluster's first volume.
"""

from __future__ import annotations

import errno
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.entry import RaiseFormat, Result
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.model import Inode
from keelfs.core.txn import ReadTxn, WriteTxn

#: The oldest supported format, and the format of a state that was never raised.
OLDEST: Final = codec.FORMAT_VERSION
NEWEST: Final = 10
#: From this format on, a name keeps its cookie when a rename gives it another inode.
STABLE_COOKIES: Final = 10
#: From this format on, the record of a session has its timers.
SESSION_TIMERS: Final = 10
#: From this format on, entries have an epoch, and the state has a position.
POSITIONS: Final = 10
#: From this format on, a leader logs the lag of stalled backups, and that of a mirror that has lost its source.
LAG_NOTES: Final = 10
#: From this format on, the step that creates a file can preallocate it.
PREALLOCATION: Final = 10
#: The newest format that changes the rules or records of leaseholders. Mounts need not know later ones.
LEASED: Final = STABLE_COOKIES

INSTALL_NEWER: Final = "a newer release has probably written it; install that release on this node"


def of_state(txn: ReadTxn) -> int:
    """Return the state's format version. Raises CorruptState."""
    value = txn.get(keys.FORMAT)
    return OLDEST if value is None else codec.decode_counter(value)


def require_known(number: int) -> None:
    """Raise CorruptState unless this release can use a state of that format."""
    if not OLDEST <= number <= NEWEST:
        advice = INSTALL_NEWER if number > NEWEST else "dump its volumes with the release that wrote it, and load them"
        raise CorruptState(f"the state has format {number}, and this release supports {OLDEST} to {NEWEST}: {advice}")


def raise_to(txn: WriteTxn, _: object, op: RaiseFormat) -> Result:
    """Raise the state's format. Raises EINVAL if the new format is lower.

    The outcome must not depend on NEWEST, or nodes of different releases would diverge. Instead, log_format.py stops a node
    that does not support the format.
    """
    if op.format < of_state(txn):
        raise FsError(errno.EINVAL, f"the state has format {of_state(txn)}, and cannot go back to {op.format}")
    txn.put(keys.FORMAT, codec.encode_counter(op.format))
    return Result()


def listing_bound(txn: ReadTxn, directory: Inode) -> int:
    """Return the cookie below which a listing of the directory ends, or 0 if it must read on to the last entry.

    Before STABLE_COOKIES, a replaced name gets a new cookie, so a listing with an end would miss it.
    """
    return directory.next_cookie if of_state(txn) >= STABLE_COOKIES else 0


def has_positions(txn: ReadTxn) -> bool:
    """Whether new entries get a position. A damaged format gives False, so that the entry that repairs it can be logged."""
    try:
        return of_state(txn) >= POSITIONS
    except CorruptState:
        return False
