"""The lock workload: mounts compete for file locks, and each holder increments a fencing token."""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from jepsen.checkers import exclusion
from jepsen.workloads.workload import Recorder

LOCKS: Final = 2
_TOKEN: Final = "user.token"
_HELD_S: Final = 0.01


class LocksWorkload:
    name = "locks"
    promise = "flock(2) has one holder among all mounts, and the holders' fencing tokens always increase."

    def prepare(self, root: Path) -> None:
        for number in range(LOCKS):
            (root / f"lock{number}").touch()
            os.setxattr(root / f"lock{number}", _TOKEN, b"0")

    def program(self, root: Path, recorder: Recorder) -> Callable[[], None]:
        def step() -> None:
            path = root / f"lock{recorder.rng.randrange(LOCKS)}"
            fds: list[int] = []
            if recorder.invoke("lock", path.name, None, lambda: lock(path, fds)).ok:
                time.sleep(recorder.rng.random() * _HELD_S)
                recorder.invoke("unlock", path.name, None, partial(_unlock, fds))
            for fd in fds:
                _close(fd)

        return step

    def finish(self, root: Path, recorder: Recorder) -> None:
        """Verify that every lock can still be acquired."""
        for number in range(LOCKS):
            fds: list[int] = []
            recorder.invoke("lock", f"lock{number}", None, partial(lock, root / f"lock{number}", fds))
            recorder.invoke("unlock", f"lock{number}", None, partial(_unlock, fds))
            for fd in fds:
                _close(fd)

    check = staticmethod(exclusion.check)


def lock(path: Path, fds: list[int]) -> int:
    """Acquire the lock, and return the next fencing token. The descriptor is added to `fds` for the caller to close."""
    fds.append(os.open(path, os.O_RDWR))
    fcntl.flock(fds[0], fcntl.LOCK_EX)
    token = int(os.getxattr(path, _TOKEN)) + 1
    os.setxattr(path, _TOKEN, str(token).encode())
    return token


def _unlock(fds: list[int]) -> None:
    fcntl.flock(fds[0], fcntl.LOCK_UN)


def _close(fd: int) -> None:
    try:
        os.close(fd)
    except OSError:
        return  # the descriptor is closed despite the error, and the tokens reveal any lost update
