"""Decodes the inode numbers in snapshots. This is not in namespace.py, because that is slow for commands to import."""

from __future__ import annotations

from typing import Final

#: The numbers of live inodes fit into this many bits.
INO_BITS: Final = 48


def is_live(ino: int) -> bool:
    """Whether an inode is in the live tree, unlike `.snapshots` and everything below it."""
    return not ino >> INO_BITS


def split(ino: int) -> tuple[int, int]:
    """Split an inode number into the snapshot's slot (0 for the live state) and the inode's number in the live state."""
    return divmod(ino, 1 << INO_BITS)
