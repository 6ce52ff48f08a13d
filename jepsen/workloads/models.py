"""Files of several blocks that never change, read on all mounts through a cache group. A file's name gives its contents."""

from __future__ import annotations

import os
import random
from collections.abc import Callable
from functools import lru_cache
from pathlib import Path
from typing import Final

from jepsen.checkers import contents as checker
from jepsen.workloads.workload import Hands

_PREPARED: Final = tuple(f"model{number}" for number in range(24))  # together more than a mount keeps in memory
_BYTES: Final = 1_200_000
_LENGTHS: Final = (4096, 4096, 200_000, _BYTES)
_WRITES: Final = 0.02  # of all steps
_OTHERS: Final = 8  # of the written files are read, besides the prepared ones


class ModelsWorkload:
    name = "models"
    promise = "Every read through a cache group returns the bytes that were written."

    def prepare(self, root: Path) -> None:
        (root / "written").mkdir()
        for name in _PREPARED:
            publish(root, name)

    def program(self, root: Path, hands: Hands) -> Callable[[], None]:
        rng, written = hands.rng, list[str]()

        def step() -> None:
            if rng.random() < _WRITES:
                name = f"written/{hands.name()}"
                hands.ask("write", name, None, lambda: publish(root, name))
                listed = hands.ask("list", "written", None, lambda: os.listdir(root / "written")[-_OTHERS:], changes=False)
                written[:] = [f"written/{one}" for one in listed.value] if listed.ok else []
                return
            length = rng.choice(_LENGTHS)
            read(root, rng.choice([*_PREPARED, *written]), rng.randint(0, _BYTES - length), length, hands)

        return step

    def finish(self, root: Path, hands: Hands) -> None:
        for name in [*_PREPARED, *(f"written/{one}" for one in os.listdir(root / "written"))]:
            read(root, name, 0, _BYTES, hands)

    check = staticmethod(checker.check)


@lru_cache(maxsize=2 * len(_PREPARED))
def contents(name: str) -> bytes:
    return random.Random(name).randbytes(_BYTES)


def publish(root: Path, name: str) -> None:
    """The name appears when the file is complete."""
    draft = root / f"{name.replace('/', '-')}.draft"
    with open(draft, "wb") as file:
        file.write(contents(name))
        file.flush()
        os.fsync(file.fileno())
    draft.rename(root / name)


def read(root: Path, name: str, offset: int, length: int, hands: Hands) -> None:
    def compare() -> str:
        with open(root / name, "rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)  # so the mount is asked
            file.seek(offset)
            return checker.difference(file.read(length), contents(name)[offset : offset + length], offset)

    hands.ask("read", name, [offset, length], compare, changes=False)
