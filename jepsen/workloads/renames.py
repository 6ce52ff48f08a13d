"""Entries that are renamed between two directories: each is in exactly one of them, and every move that succeeded was one.

RENAME_NOREPLACE, because without it the kernel takes a move between two names that it holds for one file as done, and asks
nobody; and it may hold the old name for one for a second after another mount has moved the file.
"""

from __future__ import annotations

import ctypes
import errno
import os
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from jepsen.checkers import linearizable
from jepsen.checkers.models import Place
from jepsen.checkers.verdict import Violation
from jepsen.history import Operation
from jepsen.workloads.workload import Hands

ENTRIES: Final = 12
PLACES: Final = ("a", "b")
_AT_FDCWD: Final = -100
_NOREPLACE: Final = 1
_LIBC: Final = ctypes.CDLL(None, use_errno=True)


def move(source: Path, target: Path) -> None:
    """rename(2) that never replaces. Raises OSError."""
    if _LIBC.renameat2(_AT_FDCWD, os.fsencode(source), _AT_FDCWD, os.fsencode(target), _NOREPLACE):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))


class RenamesWorkload:
    name = "renames"
    promise = "A file that is renamed between directories is in exactly one of them, and a rename takes effect once."

    def prepare(self, root: Path) -> None:
        for place in PLACES:
            (root / place).mkdir()
        for number in range(ENTRIES):
            (root / PLACES[0] / f"e{number}").touch()

    def program(self, root: Path, hands: Hands) -> Callable[[], None]:
        def step() -> None:
            entry = f"e{hands.rng.randrange(ENTRIES)}"
            source, target = hands.rng.sample(PLACES, 2)
            # Of a refusal only this is known: nothing was moved. The kernel may have given it from what it remembers.
            refusals = errno.ENOENT, errno.EEXIST
            hands.ask(
                "move",
                entry,
                [source, target],
                lambda: move(root / source / entry, root / target / entry),
                refusals,
                one_call=True,
            )

        return step

    def finish(self, root: Path, hands: Hands) -> None:
        for number in range(ENTRIES):
            entry = f"e{number}"
            hands.ask("find", entry, None, partial(found, root, entry), changes=False)

    def check(self, operations: Sequence[Operation]) -> list[Violation]:
        return linearizable.check(operations, Place(PLACES[0]))


def found(root: Path, entry: str) -> str:
    """Where it is; two places or none are no place that a model knows."""
    return "+".join(place for place in PLACES if entry in os.listdir(root / place)) or "nowhere"
