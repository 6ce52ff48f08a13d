"""The steps of a walk through a tree. The caller may pause after any entry, and the state may change meanwhile.

As with find(1), an entry that is renamed during the walk may be missed, or found twice. The walk skips the trash.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from keelfs.core import codec, keys
from keelfs.core.inode.inode_flags import TRASH
from keelfs.core.model import Inode
from keelfs.core.paging import Paged
from keelfs.core.space import quotas
from keelfs.core.txn import ReadTxn


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class WalkedDirectory:
    """A directory that a walk has entered. `moved_ns` is when it or an ancestor was last moved to another directory."""

    inode: Inode
    moved_ns: int
    above: WalkedDirectory | None = None  # None for the top
    name: bytes = b""
    cookie: int = 0

    @property
    def path(self) -> bytes:
        """The path from the top of the walk, with a slash after each name."""
        names, directory = [b""], self
        while directory.above is not None:
            names.append(directory.name)
            directory = directory.above
        return b"/".join(reversed(names))


class WalkedEntry(NamedTuple):
    directory: WalkedDirectory
    name: bytes
    cookie: int
    inode: Inode

    @property
    def path(self) -> bytes:
        """The path from the top of the walk."""
        return self.directory.path + self.name


def top(txn: ReadTxn, directory: Inode) -> WalkedDirectory:
    """Start a walk at an existing directory."""
    return WalkedDirectory(directory, max(account.moved_ns for _, account in quotas.above(txn, directory.ino)))


def enter(txn: ReadTxn, entry: WalkedEntry) -> WalkedDirectory | None:
    """Enter a subdirectory. Returns None if it was removed, or moved elsewhere."""
    value = txn.get(keys.tree(entry.inode.ino))
    parent = entry.directory
    if value is None or (account := codec.decode_account(value)).parent != parent.inode.ino:
        return None
    return WalkedDirectory(entry.inode, max(parent.moved_ns, account.moved_ns), parent, entry.name, entry.cookie)


def entries(txn: ReadTxn, directory: WalkedDirectory) -> Iterator[WalkedEntry]:
    """Yield the entries that a directory had when the walk found it, in the order of their cookies."""
    for key, listing in Paged(txn).scan(keys.listings(directory.inode.ino)):
        if (cookie := keys.number_at(key, 9)) >= directory.inode.next_cookie:
            return  # otherwise a busy writer could keep the walk in this directory forever
        ino, _, name = codec.decode_listing(listing)
        if (value := txn.get(keys.inode(ino))) is not None and not (inode := codec.decode_inode(ino, value)).flags & TRASH:
            yield WalkedEntry(directory, name, cookie, inode)
