"""Locks between mounts. Who holds one draws the next token, as for fencing a store that knows nothing of locks."""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from jepsen.checkers import exclusion
from jepsen.workloads.workload import Hands

LOCKS: Final = 2
_TOKEN: Final = "user.token"
_HELD_S: Final = 0.01


class LocksWorkload:
    name = "locks"
    promise = "flock(2) has one holder among all mounts, and the tokens that holders draw only grow."

    def prepare(self, root: Path) -> None:
        for number in range(LOCKS):
            (root / f"lock{number}").touch()
            os.setxattr(root / f"lock{number}", _TOKEN, b"0")

    def program(self, root: Path, hands: Hands) -> Callable[[], None]:
        def step() -> None:
            path = root / f"lock{hands.rng.randrange(LOCKS)}"
            held: list[int] = []
            if hands.ask("lock", path.name, None, lambda: lock(path, held)).ok:
                time.sleep(hands.rng.random() * _HELD_S)
                hands.ask("unlock", path.name, None, partial(_unlock, held))
            for fd in held:
                _close(fd)

        return step

    def finish(self, root: Path, hands: Hands) -> None:
        """Every lock can be had again."""
        for number in range(LOCKS):
            held: list[int] = []
            hands.ask("lock", f"lock{number}", None, partial(lock, root / f"lock{number}", held))
            hands.ask("unlock", f"lock{number}", None, partial(_unlock, held))
            for fd in held:
                _close(fd)

    check = staticmethod(exclusion.check)


def lock(path: Path, held: list[int]) -> int:
    """Wait for it; the token."""
    held.append(os.open(path, os.O_RDWR))
    fcntl.flock(held[0], fcntl.LOCK_EX)
    token = int(os.getxattr(path, _TOKEN)) + 1
    os.setxattr(path, _TOKEN, str(token).encode())
    return token


def _unlock(held: list[int]) -> None:
    fcntl.flock(held[0], fcntl.LOCK_UN)


def _close(fd: int) -> None:
    try:
        os.close(fd)
    except OSError:
        return  # it is closed whatever close says, and what it lost shows in the tokens
