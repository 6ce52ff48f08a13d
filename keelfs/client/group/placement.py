"""Decides which member keeps a block, by rendezvous hashing with weights. Pure logic: no I/O.

Each member draws a pseudorandom number for a block, and the member with the lowest number is the block's *owner*. So all
members agree without communicating, and when a member joins or leaves, only its own share of the blocks changes owner. Blocks
are hashed to slots first, so that the result can be cached.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import log
from typing import Final, NamedTuple

from keelfs.client.blocks.memory import BlockRef

#: The length of a block's ranking: its owner, and the members that take over if the owner fails.
RANKS: Final = 3
_SLOT_BITS: Final = 16
_MASK: Final = (1 << 64) - 1


class CacheMember(NamedTuple):
    """A member of a cache group, as in meta.proto's GroupMember."""

    key: bytes
    host: str
    port: int
    weight: int
    seed: int


def _hash64(number: int) -> int:
    """Hash a number to 64 bits, each of which depends on all 64 bits of the number."""
    number = (number ^ number >> 32) * 0xBF58476D1CE4E5B9 & _MASK
    return (number ^ number >> 32) * 0x94D049BB133111EB & _MASK


class BlockPlacement:
    """Ranks the members for each block, for one list of members."""

    def __init__(self, members: Iterable[CacheMember]) -> None:
        self._keepers = [member for member in members if member.weight]
        self._ranked: dict[int, tuple[CacheMember, ...]] = {}

    def ranked(self, ref: BlockRef) -> tuple[CacheMember, ...]:
        """Return up to RANKS members for a block, its owner first."""
        slot = _hash64(_hash64(ref.slice) + ref.number & _MASK) >> 64 - _SLOT_BITS
        ranking = self._ranked.get(slot)
        if ranking is None:
            point = _hash64(slot + 1)
            # The draws are exponentially distributed, so a member's chance of having the lowest draw is proportional to its
            # weight.
            draws = [(-log((_hash64(member.seed ^ point) + 1) / 2.0**64) / member.weight, member) for member in self._keepers]
            ranking = self._ranked[slot] = tuple([member for _, member in sorted(draws)[:RANKS]])
        return ranking
