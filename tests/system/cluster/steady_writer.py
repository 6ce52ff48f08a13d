"""A program on a mount that creates one empty file after the other and counts those that were acknowledged.

Mount with `-o dirsync`: otherwise the mount acknowledges, and not the service.
It never has a file open: whoever starts a process would inherit that, and close it, and wait for a cluster that a test has cut.
"""

from __future__ import annotations

import os
import threading
from pathlib import Path
from types import TracebackType
from typing import Self

from tests.kit.waiting import DEADLINE_S, let_pass, wait_for


class SteadyWriter:
    """`done`: how many of the files f0, f1, ... were acknowledged."""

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

    def more(self, count: int) -> None:
        """Wait for so many more; the test fails when the program did."""
        wanted = self.done + count
        wait_for(lambda: self.done >= wanted or self.failed, f"{count} more files")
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
