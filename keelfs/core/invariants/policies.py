"""Checks policies and their index: I61."""

from __future__ import annotations

from collections.abc import Iterator

from keelfs.core import codec, keys
from keelfs.core.errors import FsError
from keelfs.core.inode import xattrs
from keelfs.core.invariants.state import State, Violation
from keelfs.core.lifecycle import rules


def check(state: State) -> Iterator[Violation]:
    index = dict(state.pairs(keys.POLICY))
    for ino, text in texts(state).items():
        if index.pop(key_of(state, ino), None) is None or not is_valid(text):
            yield Violation(61, f"the policy of inode {ino} is invalid, or does not belong to a listed directory", ino=ino)
    for key in index:
        yield Violation(61, f"the list of policies has inode {keys.number_at(key, 5)}, which has none")


def texts(state: State) -> dict[int, bytes]:
    """Return the policy text of each inode that has one, by inode number."""
    return {keys.number_at(key): value for key, value in state.pairs(keys.XATTR) if key[9:] == xattrs.POLICY}


def key_of(state: State, ino: int) -> bytes:
    """Return an inode's key in the policy index, or b"" if it is not a directory."""
    value = state.get(keys.inode(ino))
    return keys.policy(inode.volume, ino) if value is not None and (inode := codec.decode_inode(ino, value)).is_dir else b""


def is_valid(text: bytes) -> bool:
    try:
        return rules.parse(text.decode(errors="replace")).text.encode() == text
    except FsError:
        return False
