"""Counts the kernel's references to inodes.

Every reply that gives the kernel an entry adds a reference; FORGET returns a number of them. The root is always referenced and
never counted. Inode numbers here are the file system's own.

The kernel evicts inodes only when its memory is short, and the mount needs memory for each. So beyond NODES_MAX it is asked to
evict some. They are chosen at random: the oldest ones are just those that the next pass over a large tree needs first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final

from keelfs.base.chance import CHANCE
from keelfs.fuseclient.kernel.protocol import ROOT_ID

NODES_MAX: Final = 1_500_000
_PRUNED_EVERY: Final = 64  # one of so many inodes at a time


class NodeTable:
    __slots__ = ("_counts", "_excess", "prune", "root")
    is_exact = True

    def __init__(self, root: int) -> None:
        self.root = root
        self._counts: dict[int, int] = {}
        self._excess = 0  # references that a full table has got since the last pruning
        self.prune: Callable[[list[int]], None] | None = None  # set by the driver, if the kernel can

    def __len__(self) -> int:
        return len(self._counts)

    def __iter__(self) -> Iterator[int]:
        return iter(self._counts)

    def __contains__(self, ino: int) -> bool:
        return ino in self._counts or ino == self.root

    def ino(self, nodeid: int) -> int:
        """The inode that the kernel means. Its numbers are the file system's own, except for the root's."""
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
        root, before = self.root, len(counts)
        for ino in inodes:
            if ino != root:
                counts[ino] = counts.get(ino, 0) + 1
        if len(counts) > NODES_MAX:
            self._overflow(len(counts) - before)

    def _overflow(self, added: int) -> None:
        """Prune four inodes for each new one, because the kernel keeps some."""
        self._excess += added
        if self.prune is not None and 4 * self._excess * _PRUNED_EVERY >= NODES_MAX:
            self._excess = 0
            self.prune(list(islice(self._counts, CHANCE.randrange(_PRUNED_EVERY), None, _PRUNED_EVERY)))

    def forget(self, forgotten: Iterable[tuple[int, int]]) -> list[int]:
        """Take back (inode, references) pairs. Returns the inodes that the kernel no longer references.

        The kernel may return more references than were counted, for example after a crash or a takeover. The inode is then
        dropped, so that it is not kept forever.
        """
        counts = self._counts
        gone: list[int] = []
        for ino, references in forgotten:
            left = counts.get(ino, 0) - references
            if left > 0:
                counts[ino] = left
            elif counts.pop(ino, None) is not None:
                gone.append(ino)
        return gone

    def clear(self) -> list[int]:
        """Drop all references of a mount that is gone, and return the inodes."""
        gone = list(self._counts)
        self._counts.clear()
        return gone


class UncountedNodes(NodeTable):
    """A node table for a mount that keeps nothing per inode. It needs no memory, and assumes that the kernel has them all."""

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
