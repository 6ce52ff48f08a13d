"""The result of an operation. It is apart from entry.py, whose import would slow down every command that decodes a value."""

from __future__ import annotations

from typing import NamedTuple

from keelfs.core.model import Inode

#: Locks granted to waiting sessions: (session, seq) of the SetLock that asked for each.
Granted = tuple[tuple[int, int], ...]
#: Trash directories in which an entry was added or removed, in their state after that, and the name of the entry.
Arrivals = tuple[tuple[Inode, bytes], ...]
#: Inodes that lost a name although the operation did not name them, in their state after that, and the directory of that name.
Survivors = tuple[tuple[Inode, int], ...]


class Result(NamedTuple):
    """The result of an operation. If `errno` is not 0, only `detail` is set besides. Each operation's module says which fields
    it sets.

    detail    of a refusal: its message; not stored, so only the first answer has it
              of a clone or a rename that succeeded: its encoded Losses (inode/protection.py)
    inode     the inode that the operation concerns, after the operation
    parent    the directory of the (first) name, after the operation
    parent2   rename: the target directory, if it is another one
    other     rename: the inode that was replaced or exchanged, after the operation
    existed   create: the file already existed
    first, count   allocate_ids: the numbers first .. first + count - 1; elsewhere as documented by the operation
    arrivals  entries of the trash or of `.snapshots` that came or went: tells the leader which mounts to inform; not stored
    survivors sweep: inodes that lost a name and stay, because they have other names or are open; not stored
    granted   locks granted to other sessions, which the leader notifies; not part of the sender's answer, so not stored with it
    parts     the results of a run's steps, or of a mirrored record's items; not stored
    damaged   the operation was refused or cut short because of damage, which may be on this node only; not stored either
    again     the operation was applied before, and this is its stored result
    former_parent  link: the directory of the name that was the inode's only one; not stored
    deleted   sweep: the inodes that no longer exist; not stored
    """

    errno: int = 0
    detail: str = ""
    inode: Inode | None = None
    parent: Inode | None = None
    parent2: Inode | None = None
    other: Inode | None = None
    existed: bool = False
    first: int = 0
    count: int = 0  # type: ignore[assignment]  # hides tuple.count, which is not needed here
    granted: Granted = ()
    parts: tuple[Result, ...] = ()
    arrivals: Arrivals = ()
    survivors: Survivors = ()
    damaged: bool = False
    again: bool = False
    former_parent: int = 0
    deleted: tuple[int, ...] = ()
