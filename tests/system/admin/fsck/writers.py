"""Threads that run a mix of file operations on a mount until they are stopped, and record any error."""

from __future__ import annotations

import os
import random
import threading
from pathlib import Path
from types import TracebackType
from typing import Self


class Writers:
    """`count` threads, each in a directory of its own."""

    def __init__(self, folder: Path, count: int) -> None:
        self.errors: list[str] = []
        self.steps = 0
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._write, args=(folder / f"w{number}", number)) for number in range(count)]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join(120)

    def _write(self, folder: Path, seed: int) -> None:
        rng = random.Random(seed)
        try:
            folder.mkdir()
            while not self._stop.is_set():
                self._step(folder, rng)
                self.steps += 1
        except Exception as error:
            self.errors.append(f"writer {seed}: {error!r}")

    def _step(self, folder: Path, rng: random.Random) -> None:
        name = folder / f"f{rng.randrange(30)}"
        match rng.randrange(6):
            case 0 | 1 | 2:
                name.write_bytes(bytes(rng.choice((10, 5000, 300_000))))
            case 3:
                name.unlink(missing_ok=True)
            case 4 if name.exists():
                name.rename(folder / f"f{rng.randrange(30)}")
            case _ if name.exists():
                other = folder / f"link{rng.randrange(1 << 40)}"
                os.link(name, other)
                sub = folder / f"d{rng.randrange(1 << 40)}"
                sub.mkdir()
                other.rename(sub / "moved")
                (sub / "moved").unlink()
                sub.rmdir()
