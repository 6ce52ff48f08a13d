"""Linearizable reads without a log entry (Raft section 8; thesis 6.4): which reads wait for which confirmation. Pure.

A leader notes its commit index and confirms with a round of heartbeats that it still leads. Any state that has reached that
index may then serve the read. All waiting reads share a round. Until the leader has committed an entry of its own term, it does
not know how far its predecessors had committed, so reads wait for that too.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Final

ROUNDS_MAX: Final = 4  # rounds in flight; later reads share the next one


@dataclass(frozen=True, slots=True)
class ReadRound:
    number: int
    index: int
    tokens: list[object]


class Reads:
    """The reads of one leadership."""

    def __init__(self) -> None:
        self.waiting: list[object] = []
        self._rounds: deque[ReadRound] = deque()

    @property
    def wants_round(self) -> bool:
        return bool(self.waiting) and len(self._rounds) < ROUNDS_MAX

    def begin(self, number: int, commit_index: int) -> None:
        """Assign all waiting reads to confirmation round `number`."""
        self._rounds.append(ReadRound(number, commit_index, self.waiting))
        self.waiting = []

    def confirmed(self, number: int) -> list[ReadRound]:
        """Remove and return the rounds up to `number`, which a majority has answered, oldest first."""
        rounds = []
        while self._rounds and self._rounds[0].number <= number:
            rounds.append(self._rounds.popleft())
        return rounds

    def drop(self) -> list[object]:
        """Remove and return all reads that still wait, when leadership is lost."""
        tokens = [token for round_ in self._rounds for token in round_.tokens] + self.waiting
        self._rounds.clear()
        self.waiting = []
        return tokens
