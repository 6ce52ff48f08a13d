"""The invariants of the state, and their check. docs/internals/invariants.md lists the same in prose, by number.

Tests and `keelfs fsck` use `check`; fsck passes in the state of a live volume at one index. The check reads the state in key
order. It keeps all large intermediate data in scratch storage (workspace.py), so the state may have any size. Each group of
rules has its own module, which reads its data once and yields each violation with the number of the rule.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from keelfs.core.invariants import (
    accounts,
    attributes,
    clients,
    clones,
    contents,
    junctions,
    lost_changes,
    namespace,
    numbers,
    policies,
    receipts,
    removals,
    snapshots,
    succession,
    trash,
    uses,
    volumes,
)
from keelfs.core.invariants.state import State, Violation
from keelfs.core.txn import ReadTxn

__all__ = ["GROUPS", "RULES", "State", "Violation", "check", "violations"]

#: The numbers are those of docs/internals/invariants.md and are never reused.
RULES: Final[dict[int, str]] = {
    1: "Every key has a known prefix, and every value decodes.",
    2: "An entry is in a directory that was not removed, and names an existing inode of the same volume, with its type.",
    3: "nlink of an inode that is not a directory is the number of its names.",
    4: "nlink of a directory is 2 plus the number of its subdirectories, or 0 after its removal.",
    5: "The two keys of an entry agree.",
    6: "A directory has one entry, in its `parent` (a root or removed directory has none), and parents lead to a root.",
    7: "A file with one name has its directory as `parent`; one with several has parent 0 and a count of names per directory.",
    8: "Exactly the inodes with nlink 0 are marked as orphans, and they have no parent.",
    9: 'The cookie of an entry is below the next one of its directory, and not that of "." or "..".',
    10: "`allocated` equals the bytes that a file's extents cover; a chunk's metadata counts instead if it is larger.",
    11: "Chunks belong to regular files; extents are sorted, disjoint, nonempty, and within slice, chunk and (but zeros) file.",
    12: "A slice in use has one size and kind, as many owners (chunks) as are counted, and is not in the delete queue.",
    13: "Inline bytes are stored for exactly the inline slices in use, and digests only for other slices in use. "
    "Only those and queued slices have a storage class, and only a slice with one has a change of class.",
    14: "A volume's usage equals a recount.",
    15: "A counter is above every number that it has assigned.",
    16: "Data of a session belongs to an open or dormant session of an existing volume, and acknowledged results are "
    "deleted, unless it is closing.",
    17: "Allocated inode numbers are unused, and allocated once, to an open session (0 = the service).",
    18: "Attributes belong to an inode, which has the total length of names, and of names and values; ACLs count in both.",
    19: "Exactly the symbolic links have a target, and its length is their size.",
    20: "A volume is found by its name, and has its own root; only a volume that is being loaded has a progress record.",
    21: "The use count of an ACL equals its uses by inodes of its volume, and is not 0.",
    22: "An ACL is valid, in its normal form, stored once, and found by its bytes.",
    23: "An access ACL is not equivalent to a mode, and agrees with the permission bits; the group bits are its mask.",
    24: "Only directories have a default ACL, and symbolic links have no ACL.",
    25: "A lock belongs to an open or closing session and a regular file of its volume; both indexes and the counts agree "
    "with the locks.",
    26: "Locks are sorted without conflicts; an owner's are disjoint and merged; a held lock blocks each waiting request.",
    27: "Exactly the directories that were not removed have an account, and it equals a recount of everything below; "
    "what a backlog has yet to reach counts as its keys say. Its height exceeds those of its subdirectories.",
    28: "Accounts of users and groups equal a recount, and exist only with usage or limits of their own.",
    29: "Directories with limits are listed; the time since which a soft limit is exceeded is stored only while one is.",
    33: "The trash is `.trash` in its volume's root, with hours and owners' directories; a volume with trash days has one.",
    34: "An owner's directory in the trash has removed inodes, named by old directory, inode number and old name.",
    35: "Exactly the directories with nlink above 0 and no name, except roots, are trees that are being removed.",
    36: "A slice number is allocated once, in ascending ranges, to an open session (0 = the service). "
    "Pages of used numbers belong to such a range.",
    38: "An unfinished clone has a root without a parent, in an existing volume, and reserved numbers of its own.",
    40: "No mirror of this cluster has reported a time after the newest entry.",
    41: "A cluster that replaced this one did so in a later epoch than this one's own.",
    44: "No volume is in quarantine.",
    48: "Removal records agree with their inodes, and budgets and their queues with the records.",
    49: "Names, ages and heads of snapshots agree with their records, and the space of each equals a recount of its versions.",
    50: "A saved version has a snapshot, a history with a saved inode, and a key in the list of changes; "
    "a listed key has a version.",
    60: "A junction is an immutable directory that names a volume, and exactly the junctions are listed.",
    61: "A policy is valid and belongs to a directory, and exactly these directories are listed.",
    62: "Only existing inodes have a day in the use map of their volume.",
    63: "Receipts belong to an existing volume, and to a generation that has begun.",
    64: "The keys of lost changes belong to an existing volume, and each recorded directory to a record.",
}


def _damage(state: State) -> Iterator[Violation]:
    return (Violation(1, f"{key!r}: {reason}") for key, reason in state.damage.items())


#: The groups of rules are independent of each other, so a resumed check can skip the groups that have finished.
GROUPS: Final[tuple[Callable[[State], Iterator[Violation]], ...]] = (
    _damage,
    namespace.check,
    contents.check,
    volumes.check,
    trash.check,
    accounts.check,
    removals.check,
    snapshots.check,
    numbers.check,
    clients.check,
    clones.check,
    succession.check,
    uses.check,
    attributes.check,
    junctions.check,
    policies.check,
    receipts.check,
    lost_changes.check,
)


def check(txn: ReadTxn) -> list[Violation]:
    """Return all violations, ordered by rule number. The list is empty if the state is sound."""
    return sorted(violations(State(txn)), key=lambda violation: violation.number)


def violations(state: State) -> Iterator[Violation]:
    """Yield the state's violations as they are found."""
    for group in GROUPS:
        yield from group(state)
