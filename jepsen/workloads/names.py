"""The set workload: all mounts concurrently create, remove and list names in shared directories."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from jepsen.checkers import elements
from jepsen.workloads.workload import Recorder

DIRECTORIES: Final = 4
_NAMES_MAX: Final = 20  # a process with more names than this removes one


class NamesWorkload:
    name = "names"
    promise = "Creations and removals of names are visible on their own mount at once, and on all mounts eventually."

    def prepare(self, root: Path) -> None:
        for number in range(DIRECTORIES):
            (root / f"d{number}").mkdir()

    def program(self, root: Path, recorder: Recorder) -> Callable[[], None]:
        own_names: list[tuple[str, str]] = []
        rng = recorder.rng

        def step() -> None:
            directory = f"d{rng.randrange(DIRECTORIES)}"
            if rng.random() < 0.05:
                recorder.invoke("list", directory, None, partial(list_names, root / directory), changes=False)
            elif len(own_names) > _NAMES_MAX or (own_names and rng.random() < 0.4):
                directory, name = own_names.pop(rng.randrange(len(own_names)))
                recorder.invoke(
                    "remove", directory, name, lambda: os.unlink(root / directory / name), (errno.ENOENT,), one_call=True
                )
            else:
                name = recorder.name()
                if recorder.invoke(
                    "add", directory, name, lambda: os.mknod(root / directory / name), (errno.EEXIST,), one_call=True
                ).ok:
                    own_names.append((directory, name))

        return step

    def finish(self, root: Path, recorder: Recorder) -> None:
        for number in range(DIRECTORIES):
            directory = root / f"d{number}"
            recorder.invoke("list", directory.name, elements.FINAL, partial(list_names, directory), changes=False)

    check = staticmethod(elements.check)


def list_names(directory: Path) -> list[str]:
    return sorted(os.listdir(directory))
