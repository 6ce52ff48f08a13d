"""The unlinked workload: an open file must keep its contents after it is unlinked, until it is closed."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from jepsen.checkers import unique
from jepsen.checkers.verdict import Violation
from jepsen.history import Operation
from jepsen.workloads.workload import Recorder

_OPEN_FILES: Final = 5
_SIZES: Final = (200, 20_000)


class UnlinkedWorkload:
    name = "unlinked"
    promise = "A file that was removed while it is open keeps its contents until it is closed."

    def prepare(self, root: Path) -> None:
        """No setup is needed."""

    def program(self, root: Path, recorder: Recorder) -> Callable[[], None]:
        files: list[tuple[str, int, bytes]] = []

        def step() -> None:
            if len(files) < _OPEN_FILES:
                name = recorder.name()
                data = recorder.rng.randbytes(recorder.rng.choice(_SIZES))
                fds: list[int] = []
                if recorder.invoke("unlink", name, None, lambda: create_unlinked(root / name, data, fds)).ok:
                    files.append((name, fds[0], data))
                else:
                    _close(fds)
                return
            name, fd, data = recorder.rng.choice(files)
            completion = recorder.invoke("keep", name, None, lambda: reopen_and_read(fd) == data, changes=False)
            if not completion.ok or recorder.rng.random() < 0.05:
                files.remove((name, fd, data))
                _close([fd])

        return step

    def finish(self, root: Path, recorder: Recorder) -> None:
        """Verify that the directory is empty."""
        recorder.invoke("keep", "names", None, lambda: os.listdir(root) or True, changes=False)

    def check(self, operations: Sequence[Operation]) -> list[Violation]:
        unknown = any(operation.op == "unlink" and not operation.is_determinate for operation in operations)
        return unique.check_kept(operation for operation in operations if operation.key != "names" or not unknown)


def create_unlinked(path: Path, data: bytes, fds: list[int]) -> None:
    fds.append(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o644))
    if os.write(fds[0], data) != len(data):
        raise OSError("a short write")
    os.fsync(fds[0])
    os.unlink(path)


def reopen_and_read(fd: int) -> bytes:
    """Read the file through a new descriptor, so that the cluster answers instead of the kernel's cache."""
    with open(f"/proc/self/fd/{fd}", "rb", buffering=0) as file:
        return file.readall()


def _close(fds: list[int]) -> None:
    for fd in fds:
        with contextlib.suppress(OSError):
            os.close(fd)
