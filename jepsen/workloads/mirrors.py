"""The mirror workload: mounts of the source and of its mirror read increasing counters.

Each counter is an extended attribute with a single writer. Writers use their own mount, so a write at the mirror is forwarded
to the source and replicated back.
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
from jepsen.workloads.workload import Recorder

#: Each mount's consistency level. "" is a mount of the source.
CONSISTENCY: Final = ("", "session", "local", "strong")
_LOCAL: Final = CONSISTENCY.index("local")
_STRONG: Final = CONSISTENCY.index("strong")
_WRITERS: Final = [client for client in range(len(CONSISTENCY)) if client != _LOCAL]
_COUNT: Final = "user.count"
#: The files may not have reached the mirror when the workload starts.
_NOT_YET: Final = (errno.ENOENT,)
_PROCESSES: Final = 2  # writers per mount; any further processes only read


class MirrorsWorkload:
    name = "mirrors"
    promise = "A mount at a mirror has monotonic reads and sees its own writes; with 'strong', all acknowledged writes."

    def prepare(self, root: Path) -> None:
        for client in _WRITERS:
            for process in range(_PROCESSES):
                (root / f"c{client}-{process}").touch()
                os.setxattr(root / f"c{client}-{process}", _COUNT, b"0")

    def program(self, root: Path, recorder: Recorder) -> Callable[[], None]:
        own_file = root / f"c{recorder.client}-{recorder.process}"
        files = [f"c{client}-{process}" for client in _WRITERS for process in range(_PROCESSES)]
        is_writer = recorder.client in _WRITERS and recorder.process < _PROCESSES
        # A strong mount asks the source for each name, and times out after 10 s.
        timeouts = (errno.ETIMEDOUT,) if recorder.client == _STRONG else ()
        count = 0

        def step() -> None:
            nonlocal count, is_writer
            if is_writer and recorder.rng.random() < 0.3:
                count += 1
                change = partial(os.setxattr, own_file, _COUNT, b"%d" % count)
                if recorder.invoke("write", own_file.name, count, change, doubts=timeouts).kind == INFO:
                    is_writer = False  # the indeterminate write could overwrite a later one
                return
            name = recorder.rng.choice(files)
            recorder.invoke("read", name, None, partial(read, root / name), (*_NOT_YET, *timeouts), changes=False)

        return step

    def finish(self, root: Path, recorder: Recorder) -> None:
        final = versions.FINAL if recorder.client in (0, _STRONG) else None  # the others may be behind for a moment
        for client in _WRITERS:
            for process in range(_PROCESSES):
                name = f"c{client}-{process}"
                recorder.invoke("read", name, final, partial(read, root / name), changes=False)

    def check(self, operations: Sequence[Operation]) -> list[Violation]:
        return versions.check(operations, strong=(0, _STRONG))


def read(path: Path) -> int:
    return int(os.getxattr(path, _COUNT))
