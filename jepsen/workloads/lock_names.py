"""A process creates a lock file in a directory that its mount has leased, and then tries again through another mount."""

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
from jepsen.workloads.workload import Recorder

#: The longest pause before taking the lock. If a fault starts during the pause, the mount still considers its lease valid.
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
        """No setup is needed."""

    def program(self, root: Path, recorder: Recorder) -> Callable[[], None]:
        def step() -> None:
            key, kind = recorder.name(), recorder.rng.choice(list(_TAKE))
            roots = mounts(root)
            rival = recorder.rng.choice([client for client in roots if client != recorder.client] or [recorder.client])
            if not recorder.invoke("prepare", key, None, partial(_prepare, root / key)).ok:
                return
            time.sleep(recorder.rng.random() * _PAUSE_S)
            for client in (recorder.client, rival):
                recorder.on(client).invoke(
                    "take", key, kind, partial(_TAKE[kind], roots[client] / key), (errno.EEXIST, errno.ENOENT)
                )

        return step

    def finish(self, root: Path, recorder: Recorder) -> None:
        """Sync, which fails if a change was set aside."""
        recorder.invoke("sync", "", None, partial(sync_path, root))

    def check(self, operations: Sequence[Operation]) -> list[Violation]:
        return unique.check_owners(operations)


def _prepare(directory: Path) -> None:
    directory.mkdir()
    (directory / "job").touch()
    sync_path(directory)
