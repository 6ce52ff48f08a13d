"""Files that are open and have no name any more: their contents stay until they are closed."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from jepsen.checkers import unique
from jepsen.checkers.verdict import Violation
from jepsen.history import Operation
from jepsen.workloads.workload import Hands

_OPEN: Final = 5
_SIZES: Final = (200, 20_000)


class UnlinkedWorkload:
    name = "unlinked"
    promise = "A file that was removed while it is open keeps its contents until it is closed."

    def prepare(self, root: Path) -> None:
        """Nothing is needed."""

    def program(self, root: Path, hands: Hands) -> Callable[[], None]:
        files: list[tuple[str, int, bytes]] = []

        def step() -> None:
            if len(files) < _OPEN:
                name = hands.name()
                data = hands.rng.randbytes(hands.rng.choice(_SIZES))
                made: list[int] = []
                if hands.ask("unlink", name, None, lambda: make_nameless(root / name, data, made)).ok:
                    files.append((name, made[0], data))
                else:
                    _close(made)
                return
            name, fd, data = hands.rng.choice(files)
            answer = hands.ask("keep", name, None, lambda: read_anew(fd) == data, changes=False)
            if not answer.ok or hands.rng.random() < 0.05:
                files.remove((name, fd, data))
                _close([fd])

        return step

    def finish(self, root: Path, hands: Hands) -> None:
        """No name is left."""
        hands.ask("keep", "names", None, lambda: os.listdir(root) or True, changes=False)

    def check(self, operations: Sequence[Operation]) -> list[Violation]:
        unknown = any(operation.op == "unlink" and not operation.known for operation in operations)
        return unique.check_kept(operation for operation in operations if operation.key != "names" or not unknown)


def make_nameless(path: Path, data: bytes, made: list[int]) -> None:
    made.append(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o644))
    if os.write(made[0], data) != len(data):
        raise OSError("a short write")
    os.fsync(made[0])
    os.unlink(path)


def read_anew(fd: int) -> bytes:
    """The file is opened once more: what the kernel remembers of it does not answer for the cluster."""
    with open(f"/proc/self/fd/{fd}", "rb", buffering=0) as file:
        return file.readall()


def _close(fds: list[int]) -> None:
    for fd in fds:
        with contextlib.suppress(OSError):
            os.close(fd)
