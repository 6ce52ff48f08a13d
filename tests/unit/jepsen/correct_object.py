"""Generate histories of correct objects. Processes invoke operations at random times, and each takes effect atomically between
its call and its return.

Some operations time out. Their outcome is unknown: they take effect before the timeout, much later, or never.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from math import inf
from typing import Any

from jepsen.history import FAIL, INFO, OK, Operation

#: Choose returns a process's next (op, key, value). Apply returns the object's result, or raises Refused.
Choose = Callable[[random.Random, int], tuple[str, str, Any]]
Apply = Callable[[Operation], Any]


class Refused(Exception):
    """The operation has changed nothing, and that is all that is known."""


@dataclass
class _Process:
    number: int
    client: int
    pending: Operation | None = None
    answer: tuple[str, Any] | None = None


@dataclass
class Run:
    seed: int
    processes: int = 4
    clients: int = 2
    lost: float = 0.05  # the share of operations that time out
    operations: list[Operation] = field(default_factory=list)

    def history(self, count: int, choose: Choose, apply: Apply) -> list[Operation]:
        """Return a history of at least `count` operations, sorted by the time of their call."""
        rng, now = random.Random(self.seed), 0.0
        limbo: list[Operation] = []
        processes = [_Process(number, number % self.clients) for number in range(self.processes)]
        while len(self.operations) < count:
            now += 1.0
            if limbo and rng.random() < 0.05:
                _try(apply, limbo.pop(rng.randrange(len(limbo))))
            process = rng.choice(processes)
            if process.pending is None:
                op, key, value = choose(rng, process.number)
                process.pending = Operation(process.client, process.number, op, key, value, None, INFO, now, inf)
            elif rng.random() < self.lost / 2:  # half before the operation takes effect, and half afterwards
                if process.answer is None:
                    limbo.append(process.pending)
                self._end(process, INFO, "no answer", inf)
                process.number += 1000
            elif process.answer is None:
                process.answer = _try(apply, process.pending)
            else:
                self._end(process, *process.answer, now)
        for process in processes:
            if process.pending is not None:  # still pending when the history ends
                self._end(process, INFO, "no answer", inf)
        return sorted(self.operations, key=lambda operation: operation.called)

    def _end(self, process: _Process, kind: Any, result: Any, returned: float) -> None:
        assert process.pending is not None
        self.operations.append(replace(process.pending, kind=kind, result=result, returned=returned))
        process.pending = process.answer = None


def _try(apply: Apply, operation: Operation) -> tuple[str, Any]:
    try:
        return OK, apply(operation)
    except Refused as refusal:
        return FAIL, str(refusal)


def altered(
    history: list[Operation], predicate: Callable[[Operation], bool], rng: random.Random, **change: Any
) -> list[Operation]:
    """Return `history` with `change` applied to a random operation that satisfies `predicate`."""
    candidates = [number for number, operation in enumerate(history) if predicate(operation)]
    number = rng.choice(candidates)
    return [*history[:number], replace(history[number], **change), *history[number + 1 :]]
