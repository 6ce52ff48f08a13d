"""The planned changes of a repair, and the state as it would be with them.

Each stage of a repair works on the result of the previous ones, and the final result is checked before anything is applied. A
scan sees only the changes that were planned before it began, so a stage may write while it scans.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from keelfs.core import codec, keys
from keelfs.core.model import Inode
from keelfs.core.txn import ReadTxn
from keelfs.core.write_buffer import merge

Pair = tuple[bytes, bytes]


class PlannedChange(NamedTuple):
    """The change of one key. A value of None means that the key does not exist."""

    key: bytes
    old: bytes | None
    new: bytes | None


class RepairNotes:
    """Messages for the user about the effects of a repair: `losses` says what was lost, and `remarks` what was changed."""

    def __init__(self) -> None:
        self.losses: list[str] = []
        self.remarks: list[str] = []

    def lost(self, text: str) -> None:
        if text not in self.losses:
            self.losses.append(text)

    def remark(self, text: str) -> None:
        if text not in self.remarks:
            self.remarks.append(text)


class PlannedChanges:
    """Implements WriteTxn. Unlike a WriteBuffer it never commits, and scans stay fast with very many changes."""

    def __init__(self, below: ReadTxn) -> None:
        self._below = below
        self._changed: dict[bytes, dict[bytes, bytes | None]] = {}  # by prefix
        self.writes = 0

    def get(self, key: bytes, /) -> bytes | None:
        changed = self._changed.get(key[:1])
        if changed is not None and key in changed:
            return changed[key]
        return self._below.get(key)

    def scan(self, prefix: bytes, /, after: bytes = b"") -> Iterator[Pair]:
        below = self._below.scan(prefix, after)
        changed = self._changed.get(prefix[:1])
        if not changed:
            return below
        return merge(sorted([pair for pair in changed.items() if pair[0].startswith(prefix) and pair[0] > after]), below)

    def put(self, key: bytes, value: bytes, /) -> None:
        if self.get(key) != value:
            self._changed.setdefault(key[:1], {})[key] = value
            self.writes += 1

    def delete(self, key: bytes, /) -> None:
        if self.get(key) is not None:
            self._changed.setdefault(key[:1], {})[key] = None
            self.writes += 1

    def inode(self, ino: int) -> Inode | None:
        """The inode with the planned changes."""
        value = self.get(keys.inode(ino))
        return None if value is None else codec.decode_inode(ino, value)

    def store(self, inode: Inode) -> None:
        self.put(keys.inode(inode.ino), codec.encode_inode(inode))

    def changes(self) -> list[PlannedChange]:
        """All differences from the state, in key order."""
        changed = sorted([pair for pairs in self._changed.values() for pair in pairs.items()])
        changes = [PlannedChange(key, self._below.get(key), new) for key, new in changed]
        return [change for change in changes if change.old != change.new]
