"""Decides whether a late change would overwrite another mount's work (invariant L4). It compares versions, never times.

A change conflicts only if it replaces what another mount has changed:

    contents, size, times of a file     another mount has written the file, or it was removed. Appends merge
    mode, owner, flags, an attribute    the value is no longer `Request.expected_values`
    a name that is moved or removed     it leads to none of `Request.expected_inodes`, or a rename's names were swapped
    a file that loses its name          as for its contents; in the trash, it has changed in any way
    a file or a tree that moves         the same for each file, unless a claim has kept others out

The core also refuses a plain user's change of an inode that has another owner by now (`OwnerCheck`).

core/data/late_writes.py tells whether another mount has written a file, and checks that itself for commits without `at_ns`.
"""

from __future__ import annotations

from typing import Final

from keelfs.core import codec, footprint, keys, reads
from keelfs.core.data.late_writes import REWRITTEN, is_rewritten
from keelfs.core.entry import RENAME_EXCHANGE
from keelfs.core.model import DIRECTORY_TYPE, Inode
from keelfs.core.txn import ReadTxn
from keelfs.protos import meta_pb2

#: The most entries below moved directories that one request may have the leader check.
MOVED_ENTRIES_MAX: Final = 2048


def _is_swapped(request: meta_pb2.Request, named: list[int]) -> bool:
    """Whether a rename would replace the file that it means to move. `named`: the inodes that its names lead to now.

    Otherwise the order does not count, because the state may still lack the session's own earlier renames."""
    expected = request.expected_inodes[:2]
    return named != expected and named[::-1] == expected and not request.rename.flags & RENAME_EXCHANGE


def of(txn: ReadTxn, session: int, request: meta_pb2.Request, kind: str) -> str:
    """What the change would overwrite; empty if nothing."""
    message = getattr(request, kind)
    if kind == "run":
        return next(filter(None, (of(txn, session, step, one) for one, step in footprint.steps(message))), "")
    named: list[int] = [one.ino for one in footprint.entries(txn, kind, message)]
    if _is_swapped(request, named):
        return "another mount has swapped the two names"
    for inode in footprint.find_all(txn, named):
        if why := _of_name(txn, session, request, kind, inode):
            return why
    for inode in footprint.find_all(txn, footprint.inodes(kind, message)):
        if why := _of_inode(txn, session, request, kind, inode):
            return why
    return ""


def of_moves(txn: ReadTxn, session: int, request: meta_pb2.Request, kind: str) -> str:
    """Why the renames of a change may take another mount's files from where it has stored them; empty if they cannot."""
    moved = [
        (entry.ino, entry.type, step.seen)
        for step_kind, step in (footprint.steps(request.run) if kind == "run" else [(kind, request)])
        if step_kind == "rename"
        for entry in footprint.entries(txn, step_kind, step.rename)
    ]
    entries_left = MOVED_ENTRIES_MAX
    while moved:
        ino, file_type, seen = moved.pop()
        if is_rewritten(txn, session, ino, seen):
            return "another mount has written a file that the rename would move"
        for _, value in txn.scan(keys.listings(ino)) if file_type == DIRECTORY_TYPE else ():
            if (entries_left := entries_left - 1) < 0:
                return "the directory has too many files to check whether another mount has written one"
            moved.append((*codec.decode_listing(value)[:2], seen))
    return ""


def victims(txn: ReadTxn, request: meta_pb2.Request, kind: str) -> list[tuple[meta_pb2.Request, Inode]]:
    """The files that a change means to remove or replace, each with its request or step. They may be anywhere."""
    changes = footprint.steps(request.run) if kind == "run" else [(kind, request)]
    meant = [(change, footprint.victim(change, one)) for one, change in changes]
    return [(change, file) for change, ino in meant if ino and (file := footprint.find(txn, ino)) is not None]


def _of_name(txn: ReadTxn, session: int, request: meta_pb2.Request, kind: str, inode: Inode) -> str:
    found = request.expected_inodes[:2]
    if inode.ino not in found:
        return "another mount has given the name to another file"
    if request.unlink.in_trash and inode.version > request.seen:
        return "another mount has changed the file, or has restored it and removed it again"
    only_moves = kind == "rename" and (inode.ino == found[0] or request.rename.flags & RENAME_EXCHANGE)
    return REWRITTEN if not only_moves and is_rewritten(txn, session, inode.ino, request.seen) else ""


def _of_inode(txn: ReadTxn, session: int, request: meta_pb2.Request, kind: str, inode: Inode) -> str:
    message = getattr(request, kind)
    if not inode.is_dir and reads.is_removed(txn, inode):
        return "another mount has removed or replaced the file"
    if request.at_ns and footprint.overwrites(kind, message) and is_rewritten(txn, session, inode.ino, request.seen):
        return REWRITTEN
    if footprint.replaced(txn, kind, message) != request.expected_values:
        return "another mount has changed the same attribute"
    return ""
