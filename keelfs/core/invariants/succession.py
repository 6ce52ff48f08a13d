"""Positions of mirrors, and ownership of the data: I40 and I41."""

from __future__ import annotations

from collections.abc import Iterator

from keelfs.core import codec, keys
from keelfs.core.cluster import positions, succession
from keelfs.core.invariants.state import State, Violation


def check(state: State) -> Iterator[Violation]:
    time = state.get(keys.TIME)
    now_ns = codec.decode_counter(time) if time is not None else 0
    for key, value in state.pairs(keys.MIRRORED_BY):
        position = positions.decode(key, value)
        if not position.now_ns <= position.reported_ns <= now_ns:
            yield Violation(
                40,
                f"the mirror {position.cluster} has what there was at {position.now_ns}, and the newest entry is of {now_ns}",
            )
    fence, epoch = state.get(keys.FENCE), state.get(keys.EPOCH)
    if fence is None or epoch is None:
        return
    by, before = succession.decode(fence), succession.decode(epoch)
    if by.epoch <= before.epoch:
        yield Violation(
            41, f"cluster {by.cluster} was promoted in epoch {by.epoch}, and this one owns its data since {before.epoch}"
        )
