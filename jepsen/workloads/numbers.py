"""Inode numbers: files are made and removed all the time, and no number ever comes twice."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from pathlib import Path

from jepsen.checkers import unique
from jepsen.workloads.workload import Hands


class NumbersWorkload:
    name = "numbers"
    promise = "An inode number is given once, also after its file is gone."

    def prepare(self, root: Path) -> None:
        """Nothing is needed."""

    def program(self, root: Path, hands: Hands) -> Callable[[], None]:
        def step() -> None:
            name = hands.name()
            if hands.ask("make", name, None, lambda: make(root / name)).ok and hands.rng.random() < 0.5:
                with contextlib.suppress(OSError):  # whether it is gone does not matter here
                    os.unlink(root / name)

        return step

    def finish(self, root: Path, hands: Hands) -> None:
        """Everything was told."""

    check = staticmethod(unique.check_numbers)


def make(path: Path) -> int:
    os.mknod(path)
    return path.stat().st_ino
