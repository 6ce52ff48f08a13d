"""Encodes the record of an orphan: whether the orphan may still get a name, and which directories it was in.

    ORPHAN    version u8 | 1 u8, if it never had a name | the topmost directories above its last name, u64 each

A new leader needs the directories to decide whether a session that is limited to a subtree can have the orphan open.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from keelfs.core.errors import CorruptState
from keelfs.core.model import GRANT_DEPTH_MAX

_HEADS: Final = (b"\x01", b"\x01\x01")
_LEVELS: Final = GRANT_DEPTH_MAX + 1  # Only the root and the levels that a grant's path can name are recorded.
_LAYOUTS: Final = [struct.Struct(f">{count}Q") for count in range(_LEVELS + 1)]


class OrphanMark(NamedTuple):
    """The record of an orphan. `unnamed` is set for O_TMPFILE. `above` lists its former ancestors, from the bottom up."""

    unnamed: bool
    above: tuple[int, ...]


def encode(above: Sequence[int] = (), *, unnamed: bool = False) -> bytes:
    topmost = above[-_LEVELS:]
    return _HEADS[unnamed] + _LAYOUTS[len(topmost)].pack(*topmost)


def decode(value: bytes) -> OrphanMark:
    """Decode an orphan's mark. Raises CorruptState."""
    count, start = divmod(len(value), 8)
    if value[:start] not in _HEADS or count > _LEVELS:
        raise CorruptState("not an orphan's mark")
    return OrphanMark(value[:start] == _HEADS[True], _LAYOUTS[count].unpack_from(value, start))
