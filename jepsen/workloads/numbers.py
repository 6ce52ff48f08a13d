"""The unique IDs workload: files are constantly created and removed, and inode numbers must not repeat."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from pathlib import Path

from jepsen.checkers import unique
from jepsen.workloads.workload import Recorder


class NumbersWorkload:
    name = "numbers"
    promise = "An inode number is never reused, even after its file is removed."

    def prepare(self, root: Path) -> None:
        """No setup is needed."""

    def program(self, root: Path, recorder: Recorder) -> Callable[[], None]:
        def step() -> None:
            name = recorder.name()
            if recorder.invoke("make", name, None, lambda: make(root / name)).ok and recorder.rng.random() < 0.5:
                with contextlib.suppress(OSError):  # a failed removal does not affect the check
                    os.unlink(root / name)

        return step

    def finish(self, root: Path, recorder: Recorder) -> None:
        """No final reads are needed."""

    check = staticmethod(unique.check_numbers)


def make(path: Path) -> int:
    os.mknod(path)
    return path.stat().st_ino
