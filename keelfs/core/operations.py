"""Tables of all operations and reads, and functions that select them by their declared facts (declaration.py).

The reads are declared here, and the operations in entry.py.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any, Final

from keelfs.core.declaration import DECLARED, ByName, ByNumber, Depends, Does, Leased, May, ReadFacts, Retry, Sent, Successor
from keelfs.core.entry import Op
from keelfs.core.model import Mode


def _ino(may: May) -> tuple[ByNumber]:
    return (ByNumber("ino", may),)


#: The facts of each read by its kind, which is the name of the request's field in protos/meta.proto.
READS: Final[Mapping[str, ReadFacts]] = {
    "getattr": ReadFacts(Does.NOTHING, Mode.READ_ONLY, _ino(May.SEE), Leased.HOLDER, Retry.ALWAYS, Depends.INODE, timed=True),
    "readlink": ReadFacts(Does.NOTHING, Mode.READ_ONLY, _ino(May.SEE), Leased.HOLDER, Retry.ALWAYS, Depends.INODE, timed=True),
    "listxattr": ReadFacts(Does.NOTHING, Mode.READ_ONLY, _ino(May.SEE), Leased.HOLDER, Retry.ALWAYS, Depends.INODE, timed=True),
    "access": ReadFacts(Does.NOTHING, Mode.READ_ONLY, _ino(May.SEE), Leased.HOLDER, Retry.ALWAYS, Depends.INODE, timed=True),
    "lookup": ReadFacts(Does.NOTHING, Mode.READ_ONLY, (ByName("parent", May.SEARCH, existing="name"),), Leased.HOLDER,
        Retry.ALWAYS, Depends.INODE, timed=True),
    "readdir": ReadFacts(Does.NOTHING, Mode.READ_ONLY, _ino(May.READ), Leased.HOLDER, Retry.ALWAYS, Depends.INODE, timed=True),
    "read_slices": ReadFacts(Does.NOTHING, Mode.READ_ONLY, _ino(May.READ_OR_RUN), Leased.HOLDER, Retry.ALWAYS, Depends.INODE,
        timed=True),
    "read_digests": ReadFacts(Does.NOTHING, Mode.READ_ONLY, _ino(May.READ_OR_RUN), Leased.UNRELATED, Retry.ALWAYS,
        Depends.INODE, timed=True),
    "getxattr": ReadFacts(Does.NOTHING, Mode.READ_ONLY, _ino(May.SEE), Leased.HOLDER, Retry.ALWAYS, Depends.INODE, timed=True),
    "statfs": ReadFacts(Does.NOTHING, Mode.READ_ONLY, _ino(May.SEE), Leased.UNRELATED, Retry.ALWAYS, Depends.STATE, timed=True),
    "resolve": ReadFacts(Does.NOTHING, Mode.READ_ONLY, (ByNumber("start", May.SEE),), Leased.UNRELATED, Retry.ALWAYS,
        Depends.STATE, timed=True),
    "open": ReadFacts(Does.OPEN, Mode.READ_ONLY, _ino(May.DEPENDS), Leased.HOLDER, Retry.ALWAYS, Depends.STATE, timed=True),
    "file_urls": ReadFacts(Does.NOTHING, Mode.READ_ONLY, _ino(May.READ_OR_RUN), Leased.UNRELATED, Retry.ALWAYS, Depends.STATE,
        timed=True),
    "check_blocks": ReadFacts(Does.NOTHING, Mode.READ_ONLY, _ino(May.READ_OR_RUN), Leased.UNRELATED, Retry.ALWAYS,
        Depends.STATE, timed=True),
    "read_block": ReadFacts(Does.NOTHING, Mode.READ_ONLY, _ino(May.READ_OR_RUN), Leased.UNRELATED, Retry.ALWAYS, Depends.STATE,
        timed=True),
    "list_removed": ReadFacts(Does.SUM_UP, Mode.READ_ONLY, (), Leased.UNRELATED, Retry.ALWAYS, Depends.STATE, timed=True),
    "list_snapshots": ReadFacts(Does.NOTHING, Mode.READ_ONLY, _ino(May.SEARCH), Leased.UNRELATED, Retry.ALWAYS, Depends.STATE,
        timed=True),
    "measure_snapshot": ReadFacts(Does.NOTHING, Mode.READ_ONLY, _ino(May.SEARCH), Leased.UNRELATED, Retry.ALWAYS,
        Depends.STATE, timed=True),
    "get_schedule": ReadFacts(Does.NOTHING, Mode.READ_ONLY, _ino(May.SEARCH), Leased.UNRELATED, Retry.ALWAYS,
        Depends.STATE, timed=True),
    "list_changed": ReadFacts(Does.NOTHING, Mode.READ_ONLY, _ino(May.READ), Leased.UNRELATED, Retry.ALWAYS, Depends.STATE,
        timed=True),
    "compare_entries": ReadFacts(Does.NOTHING, Mode.READ_ONLY, (ByNumber("parent", May.READ), ByNumber("parent2", May.READ)),
        Leased.UNRELATED, Retry.ALWAYS, Depends.STATE, timed=True),
    "admin_call": ReadFacts(Does.NOTHING, Mode.READ_ONLY, (), Leased.UNRELATED, Retry.ALWAYS, Depends.STATE, timed=False),
    "join_group": ReadFacts(Does.NOTHING, Mode.READ_ONLY, (), Leased.UNRELATED, Retry.ALWAYS, Depends.STATE, timed=True),
    "probe_store": ReadFacts(Does.NOTHING, Mode.READ_ONLY, (), Leased.UNRELATED, Retry.ALWAYS, Depends.STATE, timed=True),
    "slice_urls": ReadFacts(Does.NOTHING, Mode.APPEND_ONLY, (), Leased.UNRELATED, Retry.ALWAYS, Depends.STATE, timed=True),
    "lock_wait": ReadFacts(Does.LOCK, Mode.READ_ONLY, (), Leased.UNRELATED, Retry.NEVER, Depends.LEADER, timed=False),
    "return_quota": ReadFacts(Does.NOTHING, Mode.READ_ONLY, (), Leased.UNRELATED, Retry.ALWAYS, Depends.LEADER, timed=True),
    "confirm": ReadFacts(Does.NOTHING, Mode.READ_ONLY, (), Leased.UNRELATED, Retry.ALWAYS, Depends.LEADER, timed=True),
    "await_acknowledged": ReadFacts(Does.NOTHING, Mode.READ_ONLY, (), Leased.UNRELATED, Retry.NEVER, Depends.LEADER,
        timed=True),
    "clone_progress": ReadFacts(Does.NOTHING, Mode.READ_ONLY, (), Leased.UNRELATED, Retry.ALWAYS, Depends.LEADER, timed=True),
    "acquire_lease": ReadFacts(Does.NOTHING, Mode.READ_ONLY, _ino(May.SEE), Leased.UNRELATED, Retry.ALWAYS, Depends.LEADER,
        timed=True),
    "load_entries": ReadFacts(Does.NOTHING, Mode.READ_ONLY, _ino(May.SEE), Leased.UNRELATED, Retry.ALWAYS,
        Depends.LEADER, timed=True),
    "rotate_lease": ReadFacts(Does.NOTHING, Mode.READ_ONLY, _ino(May.SEE), Leased.UNRELATED, Retry.ALWAYS,
        Depends.LEADER, timed=True),
    "reserve_headroom": ReadFacts(Does.NOTHING, Mode.READ_ONLY, (), Leased.UNRELATED, Retry.ALWAYS, Depends.LEADER, timed=True),
    "log_held": ReadFacts(Does.NOTHING, Mode.READ_ONLY, (), Leased.UNRELATED, Retry.NEVER, Depends.LEADER, timed=False),
    "get_lock": ReadFacts(Does.NOTHING, Mode.READ_ONLY, _ino(May.READ_OR_WRITE), Leased.SERVICE, Retry.ALWAYS, Depends.LEADER,
        timed=True),
    "reserve_quota": ReadFacts(Does.NOTHING, Mode.APPEND_ONLY, _ino(May.WRITE), Leased.SERVICE, Retry.ALWAYS, Depends.LEADER,
        timed=True),
    "check_copy": ReadFacts(Does.NOTHING, Mode.APPEND_ONLY, _ino(May.WRITE), Leased.UNRELATED, Retry.ALWAYS, Depends.LEADER,
        timed=False),
    "report_owner": ReadFacts(Does.NOTHING, Mode.APPEND_ONLY, (), Leased.UNRELATED, Retry.ALWAYS, Depends.LEADER, timed=True),
    "judge_marks": ReadFacts(Does.NOTHING, Mode.APPEND_ONLY, (), Leased.UNRELATED, Retry.ALWAYS, Depends.LEADER, timed=False),
    "offer_mark": ReadFacts(Does.NOTHING, Mode.APPEND_ONLY, (), Leased.UNRELATED, Retry.ALWAYS, Depends.LEADER, timed=False),
    "take_deletes": ReadFacts(Does.NOTHING, Mode.READ_WRITE, (), Leased.UNRELATED, Retry.ALWAYS, Depends.LEADER, timed=False),
}  # fmt: skip
#: For each read that concerns an inode, the field that holds the inode's number.
SUBJECTS: Final[Mapping[str, str]] = {kind: read.uses[0].field for kind, read in READS.items() if read.uses}

OPERATIONS: Final[Mapping[str, type[Op]]] = DECLARED
#: The operations that clients send.
CHANGES: Final[Mapping[str, Sent]] = {kind: op.declared.sent for kind, op in OPERATIONS.items() if op.declared.sent}
REQUESTS: Final[Mapping[str, ReadFacts | Sent]] = {**READS, **CHANGES}


def types_that(does: Does) -> frozenset[type[Op]]:
    """Return the operation classes that declare any of the effects in `does`."""
    return frozenset(op for op in OPERATIONS.values() if op.declared.does & does)


def changes_that(does: Does) -> frozenset[str]:
    """Return the kinds of client changes that declare any of the effects in `does`."""
    return frozenset(kind for kind in CHANGES if OPERATIONS[kind].declared.does & does)


#: The changes that can be steps of a run.
STEPS: Final = changes_that(Does.STEP)


def requests_that(does: Does) -> frozenset[str]:
    """Return the kinds of changes and reads that declare any of the effects in `does`."""
    return changes_that(does) | {kind for kind, read in READS.items() if read.does & does}


#: The changes that wait at a mirror that has no session at its source, for the client's next session. The others refer to
#: slices, leases or seqs, which belong to one session, or no program waits for them.
AWAITS_SOURCE: Final = frozenset(CHANGES) - changes_that(Does.ADD_SLICES) - {"run", "settle", "finish_deletes", "note_reads"}


def requests_with(fact: Leased | Retry | Mode | Depends) -> frozenset[str]:
    """Return the kinds of changes and reads that declare this fact."""
    return frozenset(kind for kind, facts in REQUESTS.items() if fact in facts)


def changes_with(fact: Leased | Retry | Successor) -> frozenset[str]:
    """Return the kinds of client changes that declare this fact."""
    return frozenset(kind for kind, facts in CHANGES.items() if fact in facts)


def function(path: str) -> Callable[..., Any]:
    """Import a function that a declaration names."""
    module, _, name = path.rpartition(".")
    rules: Callable[..., Any] = getattr(import_module(f"keelfs.core.{module}"), name)
    return rules
