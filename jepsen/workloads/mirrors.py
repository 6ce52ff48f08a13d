"""Counters that grow, each by one writer, as mounts at the cluster and at a mirror of it read them.

Every file has one writer, which counts its attribute up. Who may write does so at its own mount, so what a mount at the mirror
changes goes to the source and comes back.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from jepsen.checkers import versions
from jepsen.checkers.verdict import Violation
from jepsen.history import INFO, Operation
from jepsen.workloads.workload import Hands

#: Of each mount; "": at the source.
CONSISTENCY: Final = ("", "session", "local", "strong")
_LOCAL: Final = CONSISTENCY.index("local")
_STRONG: Final = CONSISTENCY.index("strong")
_WRITERS: Final = [client for client in range(len(CONSISTENCY)) if client != _LOCAL]
_COUNT: Final = "user.count"
#: The mirror may not have heard of the files when the programs begin.
_NOT_YET: Final = (errno.ENOENT,)
_PROCESSES: Final = 2  # of a mount, that write; further ones read


class MirrorsWorkload:
    name = "mirrors"
    promise = "A mount at a mirror never goes back and sees what it wrote; with 'strong' it sees all that was acknowledged."

    def prepare(self, root: Path) -> None:
        for client in _WRITERS:
            for process in range(_PROCESSES):
                (root / f"c{client}-{process}").touch()
                os.setxattr(root / f"c{client}-{process}", _COUNT, b"0")

    def program(self, root: Path, hands: Hands) -> Callable[[], None]:
        mine = root / f"c{hands.client}-{hands.process}"
        files = [f"c{client}-{process}" for client in _WRITERS for process in range(_PROCESSES)]
        writes = hands.client in _WRITERS and hands.process < _PROCESSES
        away = (errno.ETIMEDOUT,) if hands.client == _STRONG else ()  # it asks the source for each name, for 10 s
        count = 0

        def step() -> None:
            nonlocal count, writes
            if writes and hands.rng.random() < 0.3:
                count += 1
                change = partial(os.setxattr, mine, _COUNT, b"%d" % count)
                if hands.ask("write", mine.name, count, change, doubts=away).kind == INFO:
                    writes = False  # it may be done later, over what comes next
                return
            name = hands.rng.choice(files)
            hands.ask("read", name, None, partial(read, root / name), (*_NOT_YET, *away), changes=False)

        return step

    def finish(self, root: Path, hands: Hands) -> None:
        final = versions.FINAL if hands.client in (0, _STRONG) else None  # the others may be behind for a moment
        for client in _WRITERS:
            for process in range(_PROCESSES):
                name = f"c{client}-{process}"
                hands.ask("read", name, final, partial(read, root / name), changes=False)

    def check(self, operations: Sequence[Operation]) -> list[Violation]:
        return versions.check(operations, strong=(0, _STRONG))


def read(path: Path) -> int:
    return int(os.getxattr(path, _COUNT))
