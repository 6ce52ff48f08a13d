"""Removed files that are open. As on ext4 and XFS, they count against their quotas until they are closed.

Only the leader knows which files are open, and tells the state with CountRemoved. The file then has a record (keys.UNNAMED),
and is in the field `unnamed` of these accounts:

 - the directories above its last name. The leader follows their moves, and their removal frees no quota;
 - while it is in the trash, its owner and group, to whom an orphan is charged anyway;
 - while it is in the trash, the trash's own account. There it is the part that an eviction would not give back to the volume.

The record ends when the file is deleted or gets a name, or when it is closed in the trash.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from keelfs.core import codec, keys
from keelfs.core.errors import CorruptState
from keelfs.core.inode.inode_flags import TRASHED
from keelfs.core.inode.usage import bytes_of
from keelfs.core.model import Inode, Usage
from keelfs.core.space import budgets
from keelfs.core.space.accounts import OpenAccounts
from keelfs.core.txn import ReadTxn, WriteTxn

_HEAD: Final = struct.Struct(">BQQ")


class Unnamed(NamedTuple):
    """What a file is charged, and to whom. `trash` is the inode number of `.trash` while the file is in there."""

    size: int
    trash: int
    accounts: tuple[bytes, ...]

    @property
    def directories(self) -> tuple[bytes, ...]:
        return directories_among(self.accounts)

    @property
    def payers(self) -> tuple[bytes, ...]:
        return (*self.accounts, keys.tree(self.trash)) if self.trash else self.accounts


def directories_among(accounts: tuple[bytes, ...]) -> tuple[bytes, ...]:
    return tuple([key for key in accounts if key[:1] == keys.TREE])


def is_removed(inode: Inode) -> bool:
    """Whether the inode is a regular file to which fstat(2) gives no links."""
    return bool(inode.flags & TRASHED or not inode.nlink) and inode.is_reg


def encode(record: Unnamed) -> bytes:
    return _HEAD.pack(codec.VERSION, record.size, record.trash) + b"".join(record.accounts)


def decode(value: bytes) -> Unnamed:
    if len(value) < _HEAD.size or value[0] != codec.VERSION:
        raise CorruptState("not the record of a removed file that is open")
    _, size, trash = _HEAD.unpack_from(value)
    return Unnamed(size, trash, budgets.decode_accounts(value, _HEAD.size))


def find(txn: ReadTxn, ino: int) -> Unnamed | None:
    value = txn.get(keys.unnamed(ino))
    return None if value is None else decode(value)


def record_for(inode: Inode, accounts: tuple[bytes, ...], trash: int) -> Unnamed:
    """Return the record that a removed file should have, given its directories among `accounts`, and its volume's trash."""
    directories = directories_among(accounts)
    if not inode.flags & TRASHED:
        return Unnamed(bytes_of(inode), 0, directories)
    return Unnamed(bytes_of(inode), trash, directories + owners_of(inode))


def owners_of(inode: Inode) -> tuple[bytes, bytes]:
    return keys.owner(inode.volume, keys.USER, inode.uid), keys.owner(inode.volume, keys.GROUP, inode.gid)


def writers_accounts(txn: ReadTxn, inode: Inode) -> tuple[tuple[bytes, ...], int]:
    """Return the accounts that limit the growth of a removed file, and how many of its bytes they do not count yet.

    Whoever writes has the file open, even if the leader's record of that is still on its way.
    """
    if (record := find(txn, inode.ino)) is not None:
        return record.accounts, 0
    removal = budgets.find(txn, inode.ino)
    return record_for(inode, () if removal is None else removal.accounts, 0).accounts, bytes_of(inode)


class UnnamedFiles:
    """Keeps the records and `unnamed` up to date during one log entry."""

    def __init__(self, txn: WriteTxn, accounts: OpenAccounts) -> None:
        self._txn = txn
        self._accounts = accounts

    def find(self, ino: int) -> Unnamed | None:
        return find(self._txn, ino) if self._accounts.is_exact else None

    def add(self, inode: Inode, accounts: tuple[bytes, ...]) -> None:
        """Count a file that has no record in the directories among `accounts`."""
        record = record_for(inode, accounts, self._accounts.trash(inode.volume))
        self._txn.put(keys.unnamed(inode.ino), encode(record))
        self._charge(record, 1)

    def update(self, inode: Inode) -> bool:
        """Follow a change of a file's size, owners or place. Returns whether it has a record."""
        if (record := self.drop(inode.ino)) is not None:
            self.add(inode, record.accounts)
        return record is not None

    def drop(self, ino: int) -> Unnamed | None:
        """Delete a file's record, if it has one, and return it."""
        if (record := self.find(ino)) is not None:
            self._txn.delete(keys.unnamed(ino))
            self._charge(record, -1)
        return record

    def _charge(self, record: Unnamed, sign: int) -> None:
        for key in record.payers:
            if (account := self._accounts.by_key(key)) is not None:
                account.unnamed, account.changed = budgets.plus(account.unnamed, Usage(record.size, 1), sign), True
                if min(account.unnamed) < 0:
                    raise CorruptState(f"an account would hold {account.unnamed} of removed files")
