"""Histories of objects that are correct: processes that ask at random moments, each operation taking effect at one moment in
between.

Some are given up: those have no known outcome, and take effect before that, much later, or never.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from math import inf
from typing import Any

from jepsen.history import FAIL, INFO, OK, Operation

#: What a process asks next: op, key, value. And what the object answers: a result, or Refused.
Choose = Callable[[random.Random, int], tuple[str, str, Any]]
Apply = Callable[[Operation], Any]


class Refused(Exception):
    """The operation has changed nothing, and that is all that is known."""


@dataclass
class _Process:
    number: int
    client: int
    asked: Operation | None = None
    answer: tuple[str, Any] | None = None


@dataclass
class Run:
    seed: int
    processes: int = 4
    clients: int = 2
    lost: float = 0.05  # the share of operations that are given up
    made: list[Operation] = field(default_factory=list)

    def history(self, count: int, choose: Choose, apply: Apply) -> list[Operation]:
        """`count` operations, by the time of their call."""
        rng, now = random.Random(self.seed), 0.0
        limbo: list[Operation] = []
        processes = [_Process(number, number % self.clients) for number in range(self.processes)]
        while len(self.made) < count:
            now += 1.0
            if limbo and rng.random() < 0.05:
                _try(apply, limbo.pop(rng.randrange(len(limbo))))
            process = rng.choice(processes)
            if process.asked is None:
                op, key, value = choose(rng, process.number)
                process.asked = Operation(process.client, process.number, op, key, value, None, INFO, now, inf)
            elif rng.random() < self.lost / 2:  # at each of its two moments
                if process.answer is None:
                    limbo.append(process.asked)
                self._end(process, INFO, "no answer", inf)
                process.number += 1000
            elif process.answer is None:
                process.answer = _try(apply, process.asked)
            else:
                self._end(process, *process.answer, now)
        for process in processes:
            if process.asked is not None:  # the history ends here, and nobody waits for it
                self._end(process, INFO, "no answer", inf)
        return sorted(self.made, key=lambda operation: operation.called)

    def _end(self, process: _Process, kind: Any, result: Any, returned: float) -> None:
        assert process.asked is not None
        self.made.append(replace(process.asked, kind=kind, result=result, returned=returned))
        process.asked = process.answer = None


def _try(apply: Apply, operation: Operation) -> tuple[str, Any]:
    try:
        return OK, apply(operation)
    except Refused as refusal:
        return FAIL, str(refusal)


def altered(history: list[Operation], which: Callable[[Operation], bool], rng: random.Random, **change: Any) -> list[Operation]:
    """The same with one operation changed."""
    found = [number for number, operation in enumerate(history) if which(operation)]
    number = rng.choice(found)
    return [*history[:number], replace(history[number], **change), *history[number + 1 :]]
