"""The crash-order workload: a mount changes its own directories, and other mounts read them after it has crashed."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from jepsen.checkers import trees
from jepsen.checkers.elections import Elections, of_programs
from jepsen.checkers.verdict import Violation
from jepsen.history import Operation
from jepsen.workloads.trees import Place, Program, mounts
from jepsen.workloads.workload import Recorder

_CHANGES_MAX: Final = 400  # per directory
_BURSTS: Final = (1, 5, 40)
_SYNC_CHANCE: Final = 0.02


class CrashOrderWorkload:
    name = "crash-order"
    promise = "A mount that dies loses no change that has returned. If its leader fails too, a prefix is left."

    def prepare(self, root: Path) -> None:
        """No setup is needed."""

    def program(self, root: Path, recorder: Recorder) -> Callable[[], None]:
        rng = recorder.rng
        others = [(recorder.on(client), path) for client, path in mounts(root).items() if client != recorder.client] or [
            (recorder, root)
        ]
        program, place = Program("", rng), Place(root, "")

        def change_once() -> bool:
            """Make one change, and return whether to continue in this directory."""
            if not program.tree:
                op, value = "mkdir", [""]
            elif rng.random() < _SYNC_CHANCE:
                op, value = trees.SYNC, [rng.choice(sorted(program.tree))]
            else:
                op, value = program.next()
            return program.change(recorder, place, op, *value).ok and program.count < _CHANGES_MAX

        def step() -> None:
            """Make a burst of changes, so that some are still unsent when the mount dies."""
            nonlocal program, place
            if not program.tree:
                program = Program(recorder.name(), rng)
                place = Place(root, program.key)
            if not all(change_once() for _ in range(rng.choice(_BURSTS))):
                look(*rng.choice(others), program.key)
                program.tree = {}

        return step

    def finish(self, root: Path, recorder: Recorder) -> None:
        for key in sorted(os.listdir(root)):
            look(recorder, root, key)

    def check(self, operations: Sequence[Operation]) -> list[Violation]:
        return trees.check(of_programs(operations), coherent=False, is_at_risk=Elections(operations).is_at_risk)


def look(recorder: Recorder, root: Path, key: str) -> None:
    """Read a whole directory, and record the result."""
    recorder.invoke(trees.LOOK, key, None, partial(contents_of, Place(root, key)), changes=False)


def contents_of(place: Place) -> list[Any]:
    """Read the directory until two consecutive reads agree, and return the result.

    A read takes many system calls, between which the late changes of a partitioned mount can arrive. Raises OSError.
    """
    previous = place.look([])
    while (current := place.look(previous[0])) != previous:
        previous = current
    return previous
