"""What one mount changes, another one shows at once: names, attributes, sizes and contents."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from jepsen.checkers import trees
from jepsen.checkers.verdict import Violation
from jepsen.history import Operation
from jepsen.workloads.trees import Place, Program, mounts
from jepsen.workloads.workload import Hands

_SHARED: Final = "shared"
_LONGEST: Final = 30  # changes in one place
_LOOKS: Final = (0.05, 0.3, 0.9)  # after so many of the changes; a new directory stays leased until somebody looks


class CoherenceWorkload:
    name = "coherence"
    promise = "When a call has returned, every other mount shows its change of names, attributes, sizes and contents."

    def prepare(self, root: Path) -> None:
        (root / _SHARED).mkdir()

    def program(self, root: Path, hands: Hands) -> Callable[[], None]:
        rng = hands.rng
        on = {client: (hands.on(client), path) for client, path in mounts(root).items()}
        program, places, home, looks = Program("", rng), dict[int, Place](), hands.client, 0.0

        def leave() -> None:
            while places:
                places.popitem()[1].close()

        def begin() -> None:
            """In a new directory or among others, on this mount or another one."""
            nonlocal program, places, home, looks
            leave()
            keeps_open = rng.random() < 0.5  # not always: an exclusive lease leaves out files that are open elsewhere
            program, home, looks = Program(hands.name(), rng), rng.choice(sorted(on)), rng.choice(_LOOKS)
            shared = _SHARED if rng.random() < 0.3 else ""
            places = {
                client: Place(path, program.key, shared=shared, keeps_open=keeps_open) for client, (_, path) in on.items()
            }
            if not shared and not program.change(on[home][0], places[home], "mkdir", "").ok:
                places = {}

        def step() -> None:
            if not places or program.count > _LONGEST:
                begin()
                return
            client = home if rng.random() < 0.95 else rng.choice(sorted(on))
            op, value = program.next()
            if not program.change(on[client][0], places[client], op, *value).ok:
                leave()
            elif rng.random() < looks:
                other = rng.choice([other for other in on if other != client] or [client])
                touched = [name for name in value if isinstance(name, str) and (name == value[0] or op == "rename")]
                more = rng.sample(sorted(program.tree), min(1, len(program.tree)))
                look = partial(places[other].look, list(dict.fromkeys([*reversed(touched), *more])))
                if not on[other][0].ask(trees.LOOK, program.key, touched, look, changes=False).ok:
                    places[other].close()

        return step

    def finish(self, root: Path, hands: Hands) -> None:
        """Everything was looked at."""

    def check(self, operations: Sequence[Operation]) -> list[Violation]:
        return trees.check(operations, coherent=True)
