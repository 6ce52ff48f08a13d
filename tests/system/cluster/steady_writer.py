"""A program on a mount that creates empty files one after another, and counts those that were acknowledged.

Mount with `-o dirsync`. Otherwise the mount acknowledges a file before the service has it.

The program never opens a file. A subprocess of the test would inherit the descriptor, and closing it would block while the
cluster is unreachable.
"""

from __future__ import annotations

import os
import threading
from pathlib import Path
from types import TracebackType
from typing import Self

from tests.kit.waiting import DEADLINE_S, let_pass, wait_for


class SteadyWriter:
    """Creates the files f0, f1, ... in a thread. `done` counts those that were acknowledged."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        self.folder = folder
        self.done = 0
        self.failed: list[OSError] = []
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._work, daemon=True)

    def _work(self) -> None:
        try:
            while not self._stop.is_set():
                os.mknod(self.folder / f"f{self.done}", 0o644)
                self.done += 1
                let_pass(0.01, "at full speed the load takes a core from the cluster")
        except OSError as error:
            self.failed.append(error)

    def wait_for_progress(self, count: int) -> None:
        """Wait for `count` more files, and assert that the writer has not failed."""
        goal = self.done + count
        wait_for(lambda: self.done >= goal or self.failed, f"{count} more files")
        self.check()

    def check(self) -> None:
        assert not self.failed, self.failed

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None) -> None:
        self._stop.set()
        self._thread.join(DEADLINE_S)
        if kind is None:
            assert not self._thread.is_alive(), "the program hangs"
            self.check()
            names = set(os.listdir(self.folder))
            missing = [number for number in range(self.done) if f"f{number}" not in names]
            assert not missing, f"acknowledged and not there: {missing[:10]}"
