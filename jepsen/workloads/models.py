"""All mounts read immutable files of several blocks through a cache group. A file's contents derive from its name."""

from __future__ import annotations

import os
import random
from collections.abc import Callable
from functools import lru_cache
from pathlib import Path
from typing import Final

from jepsen.checkers import contents as checker
from jepsen.workloads.workload import Recorder

_PREPARED: Final = tuple(f"model{number}" for number in range(24))  # together more than a mount keeps in memory
_BYTES: Final = 1_200_000
_LENGTHS: Final = (4096, 4096, 200_000, _BYTES)
_WRITE_CHANCE: Final = 0.02  # per step
_NEW_FILES_READ: Final = 8  # in addition to the prepared files


class ModelsWorkload:
    name = "models"
    promise = "Every read through a cache group returns the bytes that were written."

    def prepare(self, root: Path) -> None:
        (root / "written").mkdir()
        for name in _PREPARED:
            publish(root, name)

    def program(self, root: Path, recorder: Recorder) -> Callable[[], None]:
        rng, written = recorder.rng, list[str]()

        def step() -> None:
            if rng.random() < _WRITE_CHANCE:
                name = f"written/{recorder.name()}"
                recorder.invoke("write", name, None, lambda: publish(root, name))
                listing = recorder.invoke(
                    "list", "written", None, lambda: os.listdir(root / "written")[-_NEW_FILES_READ:], changes=False
                )
                written[:] = [f"written/{file_name}" for file_name in listing.value] if listing.ok else []
                return
            length = rng.choice(_LENGTHS)
            read(root, rng.choice([*_PREPARED, *written]), rng.randint(0, _BYTES - length), length, recorder)

        return step

    def finish(self, root: Path, recorder: Recorder) -> None:
        for name in [*_PREPARED, *(f"written/{file_name}" for file_name in os.listdir(root / "written"))]:
            read(root, name, 0, _BYTES, recorder)

    check = staticmethod(checker.check)


@lru_cache(maxsize=2 * len(_PREPARED))
def contents(name: str) -> bytes:
    return random.Random(name).randbytes(_BYTES)


def publish(root: Path, name: str) -> None:
    """Write a file under a temporary name, and rename it once it is complete."""
    draft = root / f"{name.replace('/', '-')}.draft"
    with open(draft, "wb") as file:
        file.write(contents(name))
        file.flush()
        os.fsync(file.fileno())
    draft.rename(root / name)


def read(root: Path, name: str, offset: int, length: int, recorder: Recorder) -> None:
    def compare() -> str:
        with open(root / name, "rb") as file:
            # Drop the cached pages, so that the read reaches the mount.
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            file.seek(offset)
            return checker.difference(file.read(length), contents(name)[offset : offset + length], offset)

    recorder.invoke("read", name, [offset, length], compare, changes=False)
