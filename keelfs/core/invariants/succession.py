"""Checks the positions of mirrors and the ownership of the data: I40 and I41."""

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
                f"the mirror {position.cluster} reports the time {position.now_ns}, and the newest entry has the time {now_ns}",
            )
    fence, epoch = state.get(keys.FENCE), state.get(keys.EPOCH)
    if fence is None or epoch is None:
        return
    successor, promotion = succession.decode(fence), succession.decode(epoch)
    if successor.epoch <= promotion.epoch:
        text = f"cluster {successor.cluster} was promoted in epoch {successor.epoch}"
        yield Violation(41, f"{text}, and this one has owned its data since epoch {promotion.epoch}")
