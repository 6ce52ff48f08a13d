"""Files are renamed between two directories. Each must be in exactly one, and every successful rename must take effect.

The workload uses RENAME_NOREPLACE. Without it, the kernel skips a rename if its cache resolves both names to the same file, and
it may cache the old name for a second after another mount has moved the file.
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
from jepsen.workloads.workload import Recorder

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

    def program(self, root: Path, recorder: Recorder) -> Callable[[], None]:
        def step() -> None:
            entry = f"e{recorder.rng.randrange(ENTRIES)}"
            source, target = recorder.rng.sample(PLACES, 2)
            # These errors only prove that nothing moved, because the kernel may have answered from its cache.
            refusals = errno.ENOENT, errno.EEXIST
            recorder.invoke(
                "move",
                entry,
                [source, target],
                lambda: move(root / source / entry, root / target / entry),
                refusals,
                one_call=True,
            )

        return step

    def finish(self, root: Path, recorder: Recorder) -> None:
        for number in range(ENTRIES):
            entry = f"e{number}"
            recorder.invoke("find", entry, None, partial(locate, root, entry), changes=False)

    def check(self, operations: Sequence[Operation]) -> list[Violation]:
        return linearizable.check(operations, Place(PLACES[0]))


def locate(root: Path, entry: str) -> str:
    """Return the directory that contains the entry. If both or neither do, return a value that the model rejects."""
    return "+".join(place for place in PLACES if entry in os.listdir(root / place)) or "nowhere"
