"""Junctions: I60."""

from __future__ import annotations

from collections.abc import Iterator

from keelfs.core import codec, keys
from keelfs.core.inode import junctions
from keelfs.core.invariants.state import State, Violation
from keelfs.core.model import Inode


def check(state: State) -> Iterator[Violation]:
    listed = dict(state.pairs(keys.JUNCTION))
    for inode in marked(state):
        if listed.pop(key_of(state, inode), None) != codec.encode_counter(inode.ino):
            yield Violation(60, f"junction {inode.ino} is not a listed directory that names a volume", ino=inode.ino)
    for key in listed:
        yield Violation(60, f"the list of junctions has {key!r}, which is none")


def marked(state: State) -> Iterator[Inode]:
    """The inodes with the flag of a junction."""
    return (codec.decode_inode(ino, state.get(keys.inode(ino)) or b"") for ino in state.inodes.junctions)


def key_of(state: State, inode: Inode) -> bytes:
    """The key that must list a marked inode. Empty if it is no sound junction."""
    name = junctions.decode_target(state.get(keys.xattr(inode.ino, junctions.TARGET)) or b"")
    is_sound = name and inode.is_dir and inode.flags & junctions.FLAGS == junctions.FLAGS
    return keys.junction(inode.volume, name) if is_sound else b""
