"""Checks junctions and their index: I60."""

from __future__ import annotations

from collections.abc import Iterator

from keelfs.core import codec, keys
from keelfs.core.inode import junctions
from keelfs.core.invariants.state import State, Violation
from keelfs.core.model import Inode


def check(state: State) -> Iterator[Violation]:
    index = dict(state.pairs(keys.JUNCTION))
    for inode in marked(state):
        if index.pop(key_of(state, inode), None) != codec.encode_counter(inode.ino):
            yield Violation(60, f"junction {inode.ino} is not a listed directory that names a volume", ino=inode.ino)
    for key in index:
        yield Violation(60, f"the list of junctions has {key!r}, which is not a junction")


def marked(state: State) -> Iterator[Inode]:
    """Yield the inodes that have the JUNCTION flag."""
    return (codec.decode_inode(ino, state.get(keys.inode(ino)) or b"") for ino in state.inodes.junctions)


def key_of(state: State, inode: Inode) -> bytes:
    """Return the index key that a flagged inode should have, or b"" if it is not a valid junction."""
    name = junctions.decode_target(state.get(keys.xattr(inode.ino, junctions.TARGET)) or b"")
    is_sound = name and inode.is_dir and inode.flags & junctions.FLAGS == junctions.FLAGS
    return keys.junction(inode.volume, name) if is_sound else b""
