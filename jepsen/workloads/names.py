"""Names in directories: made, removed, listed, by all mounts at once."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from jepsen.checkers import elements
from jepsen.workloads.workload import Hands

DIRECTORIES: Final = 4
_KEPT: Final = 20  # names of a process that are there at a time


class NamesWorkload:
    name = "names"
    promise = "A name that was made is there, one that was removed is gone, on its mount at once and everywhere in the end."

    def prepare(self, root: Path) -> None:
        for number in range(DIRECTORIES):
            (root / f"d{number}").mkdir()

    def program(self, root: Path, hands: Hands) -> Callable[[], None]:
        made: list[tuple[str, str]] = []
        rng = hands.rng

        def step() -> None:
            directory = f"d{rng.randrange(DIRECTORIES)}"
            if rng.random() < 0.05:
                hands.ask("list", directory, None, partial(listed, root / directory), changes=False)
            elif len(made) > _KEPT or (made and rng.random() < 0.4):
                directory, name = made.pop(rng.randrange(len(made)))
                hands.ask("remove", directory, name, lambda: os.unlink(root / directory / name), (errno.ENOENT,), one_call=True)
            else:
                name = hands.name()
                if hands.ask(
                    "add", directory, name, lambda: os.mknod(root / directory / name), (errno.EEXIST,), one_call=True
                ).ok:
                    made.append((directory, name))

        return step

    def finish(self, root: Path, hands: Hands) -> None:
        for number in range(DIRECTORIES):
            directory = root / f"d{number}"
            hands.ask("list", directory.name, elements.FINAL, partial(listed, directory), changes=False)

    check = staticmethod(elements.check)


def listed(directory: Path) -> list[str]:
    return sorted(os.listdir(directory))
