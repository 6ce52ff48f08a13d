"""Checks the records of lost changes: I64.

A record may outlast its session and its directories, so it is enough to check that the leader will find and delete each key.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from keelfs.core import keys
from keelfs.core.invariants.state import State, Violation


def check(state: State) -> Iterator[Violation]:
    for volume, count in Counter(keys.short_at(key, 1) for key in stray_keys(state)).items():
        yield Violation(64, f"{count} keys of lost changes belong to no record of volume {volume}", volume=volume)


def stray_keys(state: State) -> Iterator[bytes]:
    """Yield the keys whose volume does not exist, and the directories whose record has no head."""
    heads: set[bytes] = set()
    for prefix in (keys.LOST_SESSION, keys.LOST_REPORT):
        for key, _ in state.pairs(prefix):
            if keys.short_at(key, 1) not in state.volumes:
                yield key
            elif prefix == keys.LOST_SESSION:
                heads.add(key)
    for key, _ in state.pairs(keys.LOST_DIRECTORY):
        if keys.lost_session(keys.short_at(key, 1), keys.number_at(key, 5)) not in heads:
            yield key
