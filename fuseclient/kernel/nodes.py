"""Counts the kernel's references to inodes.

Every reply that gives the kernel an entry adds a reference; FORGET returns a number of them. The root is always referenced and
never counted. Inode numbers here are the file system's own.

The kernel evicts inodes only under memory pressure, and each of them also takes memory in the mount. So above NODES_MAX, the
driver asks the kernel to evict some. They are chosen at random, because the oldest are exactly those that the next pass over a
large tree needs first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final

from keelfs.base.chance import CHANCE
from keelfs.fuseclient.kernel.protocol import ROOT_ID

NODES_MAX: Final = 1_500_000
_PRUNED_EVERY: Final = 64  # each pruning selects one in this many inodes


class NodeTable:
    """The kernel's reference count of each inode."""

    __slots__ = ("_counts", "_excess", "prune", "root")
    is_exact = True

    def __init__(self, root: int) -> None:
        self.root = root
        self._counts: dict[int, int] = {}
        self._excess = 0  # references added above NODES_MAX since the last pruning
        self.prune: Callable[[list[int]], None] | None = None  # set by the driver, if the kernel supports pruning

    def __len__(self) -> int:
        return len(self._counts)

    def __iter__(self) -> Iterator[int]:
        return iter(self._counts)

    def __contains__(self, ino: int) -> bool:
        return ino in self._counts or ino == self.root

    def ino(self, nodeid: int) -> int:
        """Convert a node id to an inode number. They are equal, except for the root."""
        return self.root if nodeid == ROOT_ID else nodeid

    def nodeid(self, ino: int) -> int:
        """The kernel's number for an inode."""
        return ROOT_ID if ino == self.root else ino

    def add(self, ino: int) -> None:
        if ino != self.root:
            self._counts[ino] = self._counts.get(ino, 0) + 1
            if len(self._counts) > NODES_MAX:
                self._overflow(1)

    def add_all(self, inodes: Iterable[int]) -> None:
        counts = self._counts
        root, old_count = self.root, len(counts)
        for ino in inodes:
            if ino != root:
                counts[ino] = counts.get(ino, 0) + 1
        if len(counts) > NODES_MAX:
            self._overflow(len(counts) - old_count)

    def _overflow(self, added: int) -> None:
        """Count inodes that were added above NODES_MAX, and ask the kernel to evict a batch once there are enough.

        The batch has four inodes for each added one, because the kernel does not evict inodes that are in use.
        """
        self._excess += added
        if self.prune is not None and 4 * self._excess * _PRUNED_EVERY >= NODES_MAX:
            self._excess = 0
            self.prune(list(islice(self._counts, CHANCE.randrange(_PRUNED_EVERY), None, _PRUNED_EVERY)))

    def forget(self, forgotten: Iterable[tuple[int, int]]) -> list[int]:
        """Subtract (inode, references) pairs. Returns the inodes that the kernel no longer references.

        The kernel may return more references than were counted, for example after a crash or a takeover. The inode is then
        dropped, so that it is not kept forever.
        """
        counts = self._counts
        evicted: list[int] = []
        for ino, references in forgotten:
            remaining = counts.get(ino, 0) - references
            if remaining > 0:
                counts[ino] = remaining
            elif counts.pop(ino, None) is not None:
                evicted.append(ino)
        return evicted

    def clear(self) -> list[int]:
        """Drop all references of a mount that is gone, and return the inodes."""
        inodes = list(self._counts)
        self._counts.clear()
        return inodes


class UncountedNodes(NodeTable):
    """A node table that counts nothing, for a mount that keeps no state per inode.

    It needs no memory, and assumes that the kernel references every inode.
    """

    __slots__ = ()
    is_exact = False

    def __contains__(self, ino: int) -> bool:
        return True

    def add(self, ino: int) -> None:
        pass

    def add_all(self, inodes: Iterable[int]) -> None:
        pass

    def forget(self, forgotten: Iterable[tuple[int, int]]) -> list[int]:
        return [ino for ino, _ in forgotten]
