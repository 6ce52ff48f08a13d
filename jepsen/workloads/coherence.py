"""The coherence workload: changes of names, attributes, sizes and contents must be visible on other mounts at once."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from jepsen.checkers import trees
from jepsen.checkers.elections import Elections, of_programs
from jepsen.checkers.verdict import Violation
from jepsen.history import Operation
from jepsen.workloads.trees import Place, Program, mounts
from jepsen.workloads.workload import Recorder

_SHARED: Final = "shared"
_CHANGES_MAX: Final = 30  # per directory
_READ_CHANCES: Final = (0.05, 0.3, 0.9)  # after each change; a new directory stays leased until another mount reads it


class CoherenceWorkload:
    name = "coherence"
    promise = "When a call has returned, every other mount shows its change of names, attributes, sizes and contents."

    def prepare(self, root: Path) -> None:
        (root / _SHARED).mkdir()

    def program(self, root: Path, recorder: Recorder) -> Callable[[], None]:
        rng = recorder.rng
        clients = {client: (recorder.on(client), path) for client, path in mounts(root).items()}
        program = Program("", rng)
        places: dict[int, Place] = {}
        home = recorder.client
        read_chance = 0.0

        def close_places() -> None:
            while places:
                places.popitem()[1].close()

        def begin() -> None:
            """Start a new series of changes on a random mount, in a new directory or in the shared one."""
            nonlocal program, places, home, read_chance
            close_places()
            keeps_open = rng.random() < 0.5  # not always, because exclusive leases exclude files that are open elsewhere
            program = Program(recorder.name(), rng)
            home = rng.choice(sorted(clients))
            read_chance = rng.choice(_READ_CHANCES)
            shared = _SHARED if rng.random() < 0.3 else ""
            places = {
                client: Place(path, program.key, shared=shared, keeps_open=keeps_open) for client, (_, path) in clients.items()
            }
            if not shared and not program.change(clients[home][0], places[home], "mkdir", "").ok:
                places = {}

        def step() -> None:
            if not places or program.count > _CHANGES_MAX:
                begin()
                return
            client = home if rng.random() < 0.95 else rng.choice(sorted(clients))
            op, value = program.next()
            if not program.change(clients[client][0], places[client], op, *value).ok:
                close_places()
            elif rng.random() < read_chance:
                other = rng.choice([other for other in clients if other != client] or [client])
                touched = [name for name in value if isinstance(name, str) and (name == value[0] or op == "rename")]
                extra = rng.sample(sorted(program.tree), min(1, len(program.tree)))
                look = partial(places[other].look, list(dict.fromkeys([*reversed(touched), *extra])))
                if not clients[other][0].invoke(trees.LOOK, program.key, touched, look, changes=False).ok:
                    places[other].close()

        return step

    def finish(self, root: Path, recorder: Recorder) -> None:
        """No final reads are needed."""

    def check(self, operations: Sequence[Operation]) -> list[Violation]:
        return trees.check(of_programs(operations), coherent=True, is_at_risk=Elections(operations).is_at_risk)
