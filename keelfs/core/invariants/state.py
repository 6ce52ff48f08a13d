"""A consistent view of all metadata for the rules: streams in key order, and data that several rules look up.

One pass at the start decodes everything. Values that cannot be decoded are `damage` (I1), and the rules do not see them. The
workspace holds the inodes in columns, and memory what is few: volumes, sessions, orphans. Rules read everything else again
when they need it. Those that read every file divide their work by ranges of numbers.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby, islice, pairwise, starmap, takewhile
from typing import Final, NamedTuple, TypeVar

from keelfs.core import codec, keys
from keelfs.core.errors import CorruptState
from keelfs.core.invariants.inode_table import NOWHERE, InodeTable
from keelfs.core.invariants.records import require
from keelfs.core.invariants.workspace import Workspace
from keelfs.core.model import Inode, SessionRecord, Volume
from keelfs.core.snapshots import history
from keelfs.core.txn import ReadTxn

_P = TypeVar("_P")

#: Every number that can follow the prefix of a key.
ALL: Final = range(1 << 64)
#: Keys that start with 0 are the store's own.
_PREFIXES: Final = [bytes([number]) for number in range(1, 256)]
#: Greater than the rest of any key.
_END: Final = b"\xff" * 300
_BATCH: Final = 1024


class Violation(NamedTuple):
    """A broken invariant, by its `number` in docs/internals/invariants.md. `ino` or `volume`: what it concerns, if known."""

    number: int
    text: str
    ino: int = 0
    volume: int = 0

    def __str__(self) -> str:
        return f"I{self.number}: {self.text}"


class InodeRange(NamedTuple):
    """Adjacent inodes: their rows, and their numbers. Every number is in one part, also if no inode has it."""

    rows: slice
    numbers: range


def ranges(splits: Iterable[int]) -> list[range]:
    """Split ALL into ranges, before each of these numbers."""
    return list(starmap(range, pairwise(sorted({ALL.start, *splits, ALL.stop}))))


class State:
    """Everything in the state that can be decoded."""

    def __init__(self, txn: ReadTxn, workspace: Workspace | None = None) -> None:
        self.txn = txn
        self.workspace = workspace or Workspace()
        self.damage: dict[bytes, str] = {}
        self.count: Counter[bytes] = Counter()  # sound keys by prefix
        self._splits: dict[bytes, list[int]] = {}
        self._decode_all()
        self.inodes = InodeTable(self.workspace, self.count[keys.INODE])
        step = self.workspace.part_keys
        self.parts = [InodeRange(slice(at * step, (at + 1) * step), one) for at, one in enumerate(self.ranges(keys.INODE))]
        self.run("reading inodes", self._fill, self.parts)
        self.inodes.finish()
        self.orphans = {keys.number_at(key) for key, _ in self.pairs(keys.ORPHAN)}
        #: Tops of trees that are being removed.
        self.detached = {number for key, _ in self.pairs(keys.TRASH) if (number := keys.number_at(key, 5))}
        self.clones = [codec.decode_clone(value) for _, value in self.pairs(keys.CLONE)]
        self.volumes: dict[int, Volume] = {
            (number := keys.short_at(key, 1)): codec.decode_volume(number, value) for key, value in self.pairs(keys.VOLUME)
        }
        self.sessions: dict[int, SessionRecord] = {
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

    def pairs(self, prefix: bytes, numbers: range = ALL) -> Iterator[tuple[bytes, bytes]]:
        """Keys and values that can be decoded, in order. `numbers`: those that may follow the prefix."""
        found = (
            self.txn.scan(prefix, prefix + (numbers.start - 1).to_bytes(8) + _END) if numbers.start else self.txn.scan(prefix)
        )
        if numbers.stop < ALL.stop:
            end = prefix + numbers.stop.to_bytes(8)
            found = takewhile(lambda pair: pair[0] < end, found)
        return ((key, value) for key, value in found if key not in self.damage) if self.damage else found

    def directories(self, numbers: range) -> Iterator[tuple[int, Iterator[tuple[bytes, bytes]]]]:
        """The number and the entries of each directory that has some."""
        groups = groupby(self.pairs(keys.DENTRY, numbers), lambda pair: pair[0][:9])
        return ((keys.number_at(prefix), entries) for prefix, entries in groups)

    def ranges(self, prefix: bytes) -> list[range]:
        """Ranges for `pairs` that have about equally many keys."""
        return ranges(self._splits.get(prefix, ()))

    def check(self, title: str, rule: Callable[[_P], Iterable[Violation]], parts: Sequence[_P]) -> Iterator[Violation]:
        """Apply a rule to each part, under the conditions of Workspace.map."""
        return starmap(Violation, self.workspace.map(title, lambda part: (one[:] for one in rule(part)), parts))

    def run(self, title: str, work: Callable[[_P], object], parts: Sequence[_P]) -> None:
        """Run `work` on each part, and discard its results."""
        list(self.workspace.map(title, lambda part: [work(part)], parts))

    def get(self, key: bytes) -> bytes | None:
        """The value; None if it does not exist or is damaged."""
        return None if key in self.damage else self.txn.get(key)

    def each_inode(self, numbers: range = ALL) -> Iterator[Inode]:
        """All inodes in full, for fields that the table does not have."""
        for key, value in self.pairs(keys.INODE, numbers):
            yield codec.decode_inode(keys.number_at(key), value)

    def all_chunks(self) -> Iterator[tuple[bytes, bytes]]:
        """The key and extents of every owner of slices: the live chunks, then those that snapshots keep."""
        yield from self.pairs(keys.CHUNK)
        yield from self.saved_chunks()

    def saved_chunks(self, numbers: range = ALL) -> Iterator[tuple[bytes, bytes]]:
        """Yield the chunks that snapshots keep, each with the key that it had while it was live."""
        for key, value in self.pairs(keys.VERSION, numbers):
            if chunk := history.chunk_of(key, value):
                yield keys.of_version(key)[0], chunk

    def saved_inodes(self) -> Iterator[Inode]:
        """The versions of inodes that snapshots keep."""
        for key, value in self.pairs(keys.VERSION):
            if key[9:10] == keys.INODE:
                yield codec.decode_inode(keys.number_at(key), history.decode_saved(value).value or b"")

    def _decode_all(self) -> None:
        groups = [_PREFIXES]
        if any(islice(self.txn.scan(keys.INODE), self.workspace.part_keys, None)):
            groups = [[prefix] for prefix in _PREFIXES if any(self.txn.scan(prefix))]
        for key, found in self.workspace.map("decoding", self._decode, groups):
            if isinstance(found, str):
                self.damage[key] = found
            else:
                self.count[key], self._splits[key] = found

    def _decode(self, prefixes: list[bytes]) -> Iterator[tuple[bytes, str | tuple[int, list[int]]]]:
        """Yield each damaged key with the reason, and each prefix with its count of sound keys and its split points."""
        step = self.workspace.part_keys
        for prefix in prefixes:
            count, splits = 0, []
            for key, value in self.txn.scan(prefix):
                try:
                    require(key, value)
                except CorruptState as damage:
                    yield key, str(damage)
                    continue
                if count and not count % step:
                    splits.append(int.from_bytes(key[1:9]))
                count += 1
            if count:
                yield prefix, (count, splits)

    def _fill(self, part: InodeRange) -> None:
        row, inodes = part.rows.start, self.each_inode(part.numbers)
        while batch := list(islice(inodes, _BATCH)):
            self.inodes.write(row, batch)
            row += len(batch)
