"""Decides whether a late change would overwrite another mount's work (invariant L4). It compares versions, never times.

A change conflicts only if it replaces what another mount has changed:

    contents, size, times of a file     another mount has written the file, or it was removed. Appends merge
    mode, owner, flags, an attribute    the value is no longer `Request.expected_values`
    a name that is moved or removed     it resolves to none of `Request.expected_inodes`, or a rename's names were swapped
    a file that loses its name          another mount has written it or, in the trash, changed it in any way
    a file or a tree that moves         another mount has written a moved file (not checked under a claim)

The core also refuses a plain user's change of an inode that has another owner by now (`OwnerCheck`).

core/data/late_writes.py decides whether another mount has written a file, and checks that itself for commits without `at_ns`.
"""

from __future__ import annotations

from typing import Final

from keelfs.core import codec, footprint, keys, reads
from keelfs.core.data.late_writes import REWRITTEN, is_rewritten
from keelfs.core.entry import RENAME_EXCHANGE
from keelfs.core.model import DIRECTORY_TYPE, Inode
from keelfs.core.txn import ReadTxn
from keelfs.protos import meta_pb2

#: The limit on entries below moved directories that the leader checks for one request.
MOVED_ENTRIES_MAX: Final = 2048


def _is_swapped(request: meta_pb2.Request, current_inodes: list[int]) -> bool:
    """Whether a rename's two names were swapped, so that it would replace the file that it is meant to move.

    `current_inodes` are the inodes that the names resolve to now. Any other difference in order is ignored, because the state
    may still lack the session's own earlier renames.
    """
    expected = request.expected_inodes[:2]
    return current_inodes != expected and current_inodes[::-1] == expected and not request.rename.flags & RENAME_EXCHANGE


def of(txn: ReadTxn, session: int, request: meta_pb2.Request, kind: str) -> str:
    """Return the reason why a late change conflicts with another mount's work, or "" if it does not."""
    message = getattr(request, kind)
    if kind == "run":
        reasons = (of(txn, session, step, step_kind) for step_kind, step in footprint.steps(message))
        return next(filter(None, reasons), "")
    current_inodes: list[int] = [entry.ino for entry in footprint.entries(txn, kind, message)]
    if _is_swapped(request, current_inodes):
        return "another mount has swapped the two names"
    for inode in footprint.find_all(txn, current_inodes):
        if reason := _name_conflict(txn, session, request, kind, inode):
            return reason
    for inode in footprint.find_all(txn, footprint.inodes(kind, message)):
        if reason := _inode_conflict(txn, session, request, kind, inode):
            return reason
    return ""


def of_moves(txn: ReadTxn, session: int, request: meta_pb2.Request, kind: str) -> str:
    """Return a reason if the change's renames may move files that another mount has written, and otherwise ""."""
    moved = [
        (entry.ino, entry.type, step.seen)
        for step_kind, step in (footprint.steps(request.run) if kind == "run" else [(kind, request)])
        if step_kind == "rename"
        for entry in footprint.entries(txn, step_kind, step.rename)
    ]
    entries_left = MOVED_ENTRIES_MAX
    while moved:
        ino, file_type, seen_version = moved.pop()
        if is_rewritten(txn, session, ino, seen_version):
            return "another mount has written a file that the rename would move"
        for _, value in txn.scan(keys.listings(ino)) if file_type == DIRECTORY_TYPE else ():
            # An unbounded walk would stall the leader. A tree that cannot be checked counts as a conflict.
            entries_left -= 1
            if entries_left < 0:
                return "the directory has too many files to check whether another mount has written one"
            moved.append((*codec.decode_listing(value)[:2], seen_version))
    return ""


def victims(txn: ReadTxn, request: meta_pb2.Request, kind: str) -> list[tuple[meta_pb2.Request, Inode]]:
    """Return the files that a change is meant to remove or replace, wherever they are now, each with its request or step."""
    changes = footprint.steps(request.run) if kind == "run" else [(kind, request)]
    targets = [(change, footprint.victim(change, change_kind)) for change_kind, change in changes]
    return [(change, file) for change, ino in targets if ino and (file := footprint.find(txn, ino)) is not None]


def _name_conflict(txn: ReadTxn, session: int, request: meta_pb2.Request, kind: str, inode: Inode) -> str:
    expected = request.expected_inodes[:2]
    if inode.ino not in expected:
        return "another mount has given the name to another file"
    if request.unlink.in_trash and inode.version > request.seen:
        return "another mount has changed the file, or has restored it and removed it again"
    # A file that is only moved keeps its contents. Removing or replacing it would destroy another mount's writes.
    only_moves = kind == "rename" and (inode.ino == expected[0] or request.rename.flags & RENAME_EXCHANGE)
    return REWRITTEN if not only_moves and is_rewritten(txn, session, inode.ino, request.seen) else ""


def _inode_conflict(txn: ReadTxn, session: int, request: meta_pb2.Request, kind: str, inode: Inode) -> str:
    message = getattr(request, kind)
    if not inode.is_dir and reads.is_removed(txn, inode):
        return "another mount has removed or replaced the file"
    if request.at_ns and footprint.overwrites(kind, message) and is_rewritten(txn, session, inode.ino, request.seen):
        return REWRITTEN
    if footprint.replaced(txn, kind, message) != request.expected_values:
        return "another mount has changed the same attribute"
    return ""
