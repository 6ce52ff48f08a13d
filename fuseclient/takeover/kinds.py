"""The kinds of takeover records, and their layouts in format slots.FORMAT_VERSION.

A record has a *head* with its fields, optional *data*, and an *order*, which is its sequence number. `unique` is the kernel's
number of a request without the resend bit, or 0 if there is no request.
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
UNREPORTED: Final = 130  # a bitmap of inodes whose reads the servers have not recorded yet
CACHED: Final = 131  # a bitmap of inodes that the kernel can read without sending a request
REQUEST: Final = 132  # a waiting request that the kernel cannot resend. Head: unique, and the wrapped key if it is encrypted
POSITION: Final = 133  # head: the highest position in history that the volume's sessions were shown
CONFIRMED: Final = 134  # head: the number up to which the changes under leases have had early replies
WRITER: Final = 135  # a user who has made some of a file's recorded writes
KEYLESS: Final = 136  # no head: the worker has found no credentials for the store, and uses presigned URLs
HELD: Final = 137  # no head; the data is a table of HELD_ENTRY, which changes in place
UNCHECKED: Final = 138  # no head: the state has gone back, and the lost inodes among the held ones are not all marked yet
ALL_HELD: Final = 139  # no head: the HELD tables have every inode that the kernel holds. 0.5.0 drops it, as it drops them
CLOSED: Final = 140  # no head: the volume has no session to resume. Its section stays for POSITION, HELD and UNCHECKED

# The name prefix of a note about a failed write (kernel/truncations.py). The inode and the handle follow. The value is 1.
FAILED_WRITE_NOTE: Final = b"fw"
LOST_REQUESTS_NOTE: Final = b"lr"  # damaged records were replaced, and their requests are not failed yet. The value is 1
#: The name prefixes of the notes about junctions. Each comment gives the rest of the name, and the value.
SECTION_NOTE: Final = b"js"  # an attached volume's name; value: the number of its section, in decimal
JUNCTION_NOTE: Final = b"jj"  # the inode; value: PARENT_VOLUME/ATTACHED_VOLUME/ATTRIBUTES; the second may be empty
HOMES_NOTE: Final = b"jh"  # the number of a bitmap (junctions/homes.py), and the volume's name; value: the bitmap
LOSS_NOTE: Final = b"jl"  # a volume's name, or empty for the default; value: 1 if a loss must be reported, else 0
MOVE_NOTE: Final = b"jm"  # an inode whose rename has failed at a junction; value: the name of the other volume
URL_NOTE: Final = b"ju"  # nothing; value: the VOLUME/DIRECTORY to which the mount's URL resolves through junctions

# The head has the session's number, an upper bound of its seqs, the volume ID, the root inode, and an unused number.
# The data is the session's secret.
SESSION_HEAD: Final = struct.Struct("<QQQQQ")
#: The head has the seq (0 if not sent yet), unique, mark and first. For a commit, mark is the order of the last write that it
#: covers. For a BATCH, first and mark are the orders of its first and last part. The local Response follows if the change was
#: made under a lease. The data is the Request.
CHANGE_HEAD: Final = struct.Struct("<QQQQ")
WRITE_HEAD: Final = struct.Struct("<QqQqQ??")  # inode, offset, unique, mtime, version, append, kill_priv; data: the bytes
OUTCOME_HEAD: Final = struct.Struct("<Q")  # unique; then the name of the operation. Data: Response
TRIES_HEAD: Final = struct.Struct("<QId")  # unique, blame for crashes (driver.py), monotonic time of the last attempt
HANDLE_HEAD: Final = struct.Struct("<QQQ")  # inode, handle, unique; data: the UID of its user, if it can write
UID: Final = struct.Struct("<I")
WRITER_HEAD: Final = struct.Struct("<QI")  # inode, uid
LOCK_HEAD: Final = struct.Struct("<QBQQ")  # inode, kind, owner, handle
PAGE_HEAD: Final = struct.Struct("<Q")  # the number of the page; data: its bitmap
CONFIRMED_HEAD: Final = struct.Struct("<Q")
WAIT_HEAD: Final = struct.Struct("<Q")  # seq
CONDITION_HEAD: Final = struct.Struct("<QQ")  # inode, Request.seen
HELD_ENTRY: Final = struct.Struct("<BQ8s")  # 0 if it is free, 1 if held, 2 if lost; the inode; its birth time, as in attributes
