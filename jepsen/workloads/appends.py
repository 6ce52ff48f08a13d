"""The appends workload: all processes append lines to one file, under a file lock."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

from jepsen.checkers import sequence
from jepsen.workloads.workload import Recorder

LOG: Final = "log"


class AppendsWorkload:
    name = "appends"
    promise = "Lines that are appended under a lock are all there, once, whole, and in order."

    def prepare(self, root: Path) -> None:
        (root / LOG).touch()

    def program(self, root: Path, recorder: Recorder) -> Callable[[], None]:
        def step() -> None:
            name = recorder.name()
            recorder.invoke("append", LOG, name, lambda: append(root / LOG, name))

        return step

    def finish(self, root: Path, recorder: Recorder) -> None:
        recorder.invoke("read", LOG, None, lambda: (root / LOG).read_text(errors="replace").split("\n")[:-1], changes=False)

    check = staticmethod(sequence.check)


def append(path: Path, line: str) -> None:
    """Durably append a line while holding the file's lock."""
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
