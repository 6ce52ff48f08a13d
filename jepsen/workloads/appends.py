"""One file to which all processes append lines, each under a lock of the file."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

from jepsen.checkers import sequence
from jepsen.workloads.workload import Hands

LOG: Final = "log"


class AppendsWorkload:
    name = "appends"
    promise = "Lines that are appended under a lock are all there, once, whole, and in order."

    def prepare(self, root: Path) -> None:
        (root / LOG).touch()

    def program(self, root: Path, hands: Hands) -> Callable[[], None]:
        def step() -> None:
            name = hands.name()
            hands.ask("append", LOG, name, lambda: append(root / LOG, name))

        return step

    def finish(self, root: Path, hands: Hands) -> None:
        hands.ask("read", LOG, None, lambda: (root / LOG).read_text(errors="replace").split("\n")[:-1], changes=False)

    check = staticmethod(sequence.check)


def append(path: Path, line: str) -> None:
    """Acknowledged when the file is closed: then the line is stored."""
    fd = os.open(path, os.O_WRONLY | os.O_APPEND)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX)
        data = f"{line}\n".encode()
        if os.write(fd, data) != len(data):
            raise OSError("a short write")
        os.fsync(fd)
        fcntl.flock(fd, fcntl.LOCK_UN)
    finally:
        os.close(fd)
