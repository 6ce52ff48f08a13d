"""What a mount has done in a directory of its own, as others find it after the mount has died."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from jepsen.checkers import trees
from jepsen.checkers.verdict import Violation
from jepsen.history import Operation
from jepsen.workloads.trees import Place, Program, mounts
from jepsen.workloads.workload import Hands

_LONGEST: Final = 400  # changes in one directory
_BURSTS: Final = (1, 5, 40)
_SYNCS: Final = 0.02


class CrashOrderWorkload:
    name = "crash-order"
    promise = "A mount that dies leaves a prefix of what it has done in its directories, with everything before the last fsync."

    def prepare(self, root: Path) -> None:
        """Nothing is needed."""

    def program(self, root: Path, hands: Hands) -> Callable[[], None]:
        rng = hands.rng
        others = [(hands.on(client), path) for client, path in mounts(root).items() if client != hands.client] or [
            (hands, root)
        ]
        program, place = Program("", rng), Place(root, "")

        def changed() -> bool:
            """Whether this directory can be used further."""
            if not program.tree:
                op, value = "mkdir", [""]
            elif rng.random() < _SYNCS:
                op, value = trees.SYNC, [rng.choice(sorted(program.tree))]
            else:
                op, value = program.next()
            return program.change(hands, place, op, *value).ok and program.count < _LONGEST

        def step() -> None:
            """Many changes at once, so that some are not sent yet when the mount dies."""
            nonlocal program, place
            if not program.tree:
                program = Program(hands.name(), rng)
                place = Place(root, program.key)
            if not all(changed() for _ in range(rng.choice(_BURSTS))):
                look(*rng.choice(others), program.key)
                program.tree = {}

        return step

    def finish(self, root: Path, hands: Hands) -> None:
        for key in sorted(os.listdir(root)):
            look(hands, root, key)

    def check(self, operations: Sequence[Operation]) -> list[Violation]:
        return trees.check(operations, coherent=False)


def look(hands: Hands, root: Path, key: str) -> None:
    """At everything in one directory."""
    hands.ask(trees.LOOK, key, None, partial(contents_of, Place(root, key)), changes=False)


def contents_of(place: Place) -> list[Any]:
    """Look until two looks in a row agree. A look takes many calls, and the late changes of a mount that was cut off can arrive
    between two of them. Raises OSError."""
    last = place.look([])
    while (now := place.look(last[0])) != last:
        last = now
    return last
