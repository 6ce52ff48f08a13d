"""Checks receipts: I63.

Receipts refer to no other records, and their counts only enforce limits, so it is enough to check that they will expire.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from keelfs.core import keys, receipts
from keelfs.core.invariants.state import State, Violation


def check(state: State) -> Iterator[Violation]:
    for volume, count in Counter(keys.short_at(key, 1) for key in stray_keys(state)).items():
        yield Violation(63, f"{count} keys of receipts belong to no generation of volume {volume}", volume=volume)


def stray_keys(state: State) -> Iterator[bytes]:
    """Yield the keys whose volume does not exist, or whose generation has not begun."""
    newest: dict[int, int] = {}
    for key, value in state.pairs(keys.RECEIPT_GENERATION):
        if (volume := keys.short_at(key, 1)) in state.volumes:
            newest[volume] = receipts.decode_generation(value).number
        else:
            yield key
    for key, _ in state.pairs(keys.RECEIPT):
        if receipts.generation_of(key) > newest.get(keys.short_at(key, 1), -1):
            yield key
