"""A consistent view of all metadata for the rules: streams in key order, and data that several rules look up.

One pass at the start decodes everything. Values that cannot be decoded are `damage` (I1), and the rules do not see them. Memory
holds the inodes in columns and what is few: volumes, sessions, orphans. Rules read everything else again when they need it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from keelfs.core import codec, keys
from keelfs.core.errors import CorruptState
from keelfs.core.invariants.inode_table import NOWHERE, InodeTable
from keelfs.core.invariants.records import require
from keelfs.core.model import Inode, Session, Volume
from keelfs.core.snapshots import history
from keelfs.core.txn import ReadTxn


class Violation(NamedTuple):
    """`number` is the invariant's in docs/internals/invariants.md. `ino` or `volume` identify what it concerns, if known."""

    number: int
    text: str
    ino: int = 0
    volume: int = 0

    def __str__(self) -> str:
        return f"I{self.number}: {self.text}"


class State:
    """Everything in the state that can be decoded."""

    def __init__(self, txn: ReadTxn) -> None:
        self.txn = txn
        self.damage: dict[bytes, str] = {}
        self.count: Counter[bytes] = Counter()  # sound keys by prefix
        self.inodes = InodeTable()
        for number in range(1, 256):  # keys that start with 0 are the store's own
            prefix = bytes((number,))
            self._read_inodes() if prefix == keys.INODE else self._read(prefix)
        self.orphans = {keys.number_at(key) for key, _ in self.pairs(keys.ORPHAN)}
        #: Tops of trees that are being removed.
        self.detached = {number for key, _ in self.pairs(keys.TRASH) if (number := keys.number_at(key, 5))}
        self.clones = [codec.decode_clone(value) for _, value in self.pairs(keys.CLONE)]
        self.volumes: dict[int, Volume] = {
            (number := keys.short_at(key, 1)): codec.decode_volume(number, value) for key, value in self.pairs(keys.VOLUME)
        }
        self.sessions: dict[int, Session] = {
            (number := keys.number_at(key)): codec.decode_session(number, value, 0) for key, value in self.pairs(keys.SESSION)
        }

    @property
    def unnamed_tops(self) -> set[int]:
        """Inodes that exist without an entry: roots, and the tops of trees that are being removed and of copies without a
        name."""
        return {volume.root for volume in self.volumes.values()} | self.detached | {clone.first for clone in self.clones}

    def volume_of(self, violation: Violation) -> int:
        """The volume that a violation concerns; 0 if it may concern all."""
        row = self.inodes.find(violation.ino) if violation.ino else NOWHERE
        return violation.volume if row == NOWHERE else self.inodes.volume[row]

    def pairs(self, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Keys and values that can be decoded, in order."""
        found = self.txn.scan(prefix)
        return ((key, value) for key, value in found if key not in self.damage) if self.damage else found

    def get(self, key: bytes) -> bytes | None:
        """The value; None if it does not exist or is damaged."""
        return None if key in self.damage else self.txn.get(key)

    def each_inode(self) -> Iterator[Inode]:
        """All inodes in full, for fields that the table does not have."""
        for key, value in self.pairs(keys.INODE):
            yield codec.decode_inode(keys.number_at(key), value)

    def all_chunks(self) -> Iterator[tuple[bytes, bytes]]:
        """The key and extents of every owner of slices: the live chunks, then those that snapshots keep."""
        yield from self.pairs(keys.CHUNK)
        yield from self.saved_chunks()

    def saved_chunks(self) -> Iterator[tuple[bytes, bytes]]:
        """Each with the key that it had while it was live."""
        for key, value in self.pairs(keys.VERSION):
            if chunk := history.chunk_of(key, value):
                yield keys.of_version(key)[0], chunk

    def saved_inodes(self) -> Iterator[Inode]:
        """The versions of inodes that snapshots keep."""
        for key, value in self.pairs(keys.VERSION):
            if key[9:10] == keys.INODE:
                yield codec.decode_inode(keys.number_at(key), history.decode_saved(value).value or b"")

    def _read(self, prefix: bytes) -> None:
        count = 0
        for key, value in self.txn.scan(prefix):
            try:
                require(key, value)
            except CorruptState as damage:
                self.damage[key] = str(damage)
            else:
                count += 1
        self.count[prefix] = count

    def _read_inodes(self) -> None:
        for key, value in self.txn.scan(keys.INODE):
            try:
                inode = require(key, value)
                assert isinstance(inode, Inode)
                self.inodes.add(inode)
            except CorruptState as damage:
                self.damage[key] = str(damage)
        self.count[keys.INODE] = len(self.inodes)
