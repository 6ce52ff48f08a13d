"""A program takes a lock by name in a directory that its mount has leased. Then it tries the same through another mount."""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from jepsen.checkers import unique
from jepsen.checkers.verdict import Violation
from jepsen.history import Operation
from jepsen.workloads.trees import mounts, sync_path
from jepsen.workloads.workload import Hands

#: The longest pause before the lock is taken. A fault that begins in it finds a lease that the mount still trusts.
_PAUSE_S: Final = 1.0
_TAKE: Final[dict[str, Callable[[Path], object]]] = {
    "create": lambda directory: (directory / "lock").touch(exist_ok=False),
    "mkdir": lambda directory: (directory / "lock").mkdir(),
    "symlink": lambda directory: (directory / "lock").symlink_to("job"),
    "link": lambda directory: os.link(directory / "job", directory / "lock"),
    "rename": lambda directory: os.rename(directory / "job", directory / "lock"),
}


class LockNamesWorkload:
    name = "lock-names"
    promise = "O_EXCL, mkdir, symlink, link and the rename of one file succeed on only one mount, while the sessions last."

    def prepare(self, root: Path) -> None:
        """Nothing is needed."""

    def program(self, root: Path, hands: Hands) -> Callable[[], None]:
        def step() -> None:
            key, kind = hands.name(), hands.rng.choice(list(_TAKE))
            roots = mounts(root)
            rival = hands.rng.choice([client for client in roots if client != hands.client] or [hands.client])
            if not hands.ask("prepare", key, None, partial(_prepare, root / key)).ok:
                return
            time.sleep(hands.rng.random() * _PAUSE_S)
            for client in (hands.client, rival):
                hands.on(client).ask("take", key, kind, partial(_TAKE[kind], roots[client] / key), (errno.EEXIST, errno.ENOENT))

        return step

    def finish(self, root: Path, hands: Hands) -> None:
        """Sync, which fails if a change was set aside."""
        hands.ask("sync", "", None, partial(sync_path, root))

    def check(self, operations: Sequence[Operation]) -> list[Violation]:
        return unique.check_owners(operations)


def _prepare(directory: Path) -> None:
    directory.mkdir()
    (directory / "job").touch()
    sync_path(directory)
