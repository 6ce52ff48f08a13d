"""The kinds of takeover records, and the layouts of their heads. All belong to slots.FORMAT_VERSION.

`unique` is the kernel's number of a request, without the bit that marks it as sent again; 0 = none.
"""

from __future__ import annotations

import struct
from typing import Final

SESSION: Final = 1
CHANGE: Final = 2
WRITE: Final = 3
OUTCOME: Final = 4
TRIES: Final = 5
HANDLE: Final = 6
LOCK: Final = 7
WAIT: Final = 8
LOSS: Final = 9  # no head: changes are lost, and no fsync has reported it
ENCRYPTED_WRITE: Final = 10  # a WRITE with its wrapped key after the head; the record's order is the nonce
BATCH: Final = 11  # a CHANGE that was sent in place of a range of other changes, whose records stay
WAKING: Final = 12  # no head: the session has expired. A worker may have woken it, but has not had the answer
CONDITION: Final = 13  # the session has expired, and a file's writes must not overwrite those of other mounts
#: Kinds from this number on are optional: a release drops those that it does not know. So adding one needs no new format.
OPTIONAL: Final = 128
NOTE: Final = 129  # head: the name; data: the value
UNREPORTED: Final = 130  # a page of the inodes whose reads the servers have not recorded
CACHED: Final = 131  # a page of the inodes that the kernel reads without a request

FAILED_WRITE_NOTE: Final = b"fw"  # followed by an inode and a handle (kernel/truncations.py); value: 1
#: The name prefixes of the notes about junctions. Each comment gives the rest of the name, and the value.
SECTION_NOTE: Final = b"js"  # an attached volume's name; value: the number of its section, in decimal
JUNCTION_NOTE: Final = b"jj"  # the inode; value: the parent volume, "/", the attached one if any, "/", the attributes
HOMES_NOTE: Final = b"jh"  # the number of a bitmap (junctions/homes.py), and the volume's name; value: the bitmap
LOSS_NOTE: Final = b"jl"  # a volume's name, or none for all others; value: 1 if its next session reports a loss, or 0
MOVE_NOTE: Final = b"jm"  # an inode whose rename has failed at a junction; value: the name of the other volume
URL_NOTE: Final = b"ju"  # value: volume, "/" and directory of a mount whose URL crosses a junction

SESSION_HEAD: Final = struct.Struct("<QQQQQ")  # session, a bound on its seqs, volume, root, a logged seq; data: the secret
#: seq (0: not sent yet), unique, the order of the last write that it commits (its mark), the first order of a BATCH; then the
#: response under a lease. Data: Request
CHANGE_HEAD: Final = struct.Struct("<QQQQ")
WRITE_HEAD: Final = struct.Struct("<QqQqQ??")  # inode, offset, unique, mtime, version, append, kill_priv; data: the bytes
OUTCOME_HEAD: Final = struct.Struct("<Q")  # unique; then the name of the operation. Data: Response
TRIES_HEAD: Final = struct.Struct("<QId")  # unique, its blame (driver.py), when it last came (monotonic seconds)
HANDLE_HEAD: Final = struct.Struct("<QQQ")  # inode, handle, unique
LOCK_HEAD: Final = struct.Struct("<QBQQ")  # inode, kind, owner, handle
PAGE_HEAD: Final = struct.Struct("<Q")  # the number of the page; data: its bitmap
WAIT_HEAD: Final = struct.Struct("<Q")  # seq
CONDITION_HEAD: Final = struct.Struct("<QQ")  # inode, Request.seen
