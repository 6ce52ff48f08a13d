"""The restore workload: files are durably written and cleared, and read after restores of the whole cluster.

Clearing a file frees its objects. If a restore rolls that back, the objects must still exist.
"""

from __future__ import annotations

import errno
import os
import random
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from jepsen.checkers import restored
from jepsen.workloads.workload import Recorder

_SIZES: Final = (100, 5000, 70_000)  # the first size is stored inline
_DRAFT: Final = "."
_CLEAR_CHANCE: Final = 0.4


class RestoresWorkload:
    name = "restores"
    promise = "A restored cluster has a prefix of the history, with all that was acknowledged more than 10 s before the loss."

    def prepare(self, root: Path) -> None:
        """No setup is needed."""

    def program(self, root: Path, recorder: Recorder) -> Callable[[], None]:
        written: list[str] = []

        def step() -> None:
            if written and recorder.rng.random() < _CLEAR_CHANCE:
                name = written.pop(recorder.rng.randrange(len(written)))
                recorder.invoke(restored.CLEAR, name, None, partial(_store, root / name, b"", os.O_TRUNC))
            elif recorder.invoke(restored.WRITE, name := recorder.name(), None, partial(_write, root, name)).ok:
                written.append(name)

        return step

    def finish(self, root: Path, recorder: Recorder) -> None:
        recorder.invoke(restored.LOOK, "", None, partial(_read_states, root), changes=False)

    check = staticmethod(restored.check)


def _contents(name: str) -> bytes:
    rng = random.Random(name)
    return rng.randbytes(rng.choice(_SIZES))


def _store(path: Path, data: bytes, flags: int) -> None:
    with open(os.open(path, os.O_WRONLY | flags, 0o644), "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


def _write(root: Path, name: str) -> None:
    """Create a file atomically. The directory descriptor pins all calls to one mount, even if that dies and is replaced."""
    directory = os.open(root, os.O_RDONLY | os.O_DIRECTORY)
    try:
        draft = Path(f"/proc/self/fd/{directory}/{_DRAFT}{name}")
        _store(draft, _contents(name), os.O_CREAT)
        draft.rename(draft.with_name(name))
        os.fsync(directory)
    finally:
        os.close(directory)


def _read_states(root: Path) -> dict[str, str]:
    names = os.listdir(root) if root.exists() else []  # a restore may have lost the directory itself
    return {name: _state(root / name) for name in names if not name.startswith(_DRAFT)}


def _state(path: Path) -> str:
    try:
        data = path.read_bytes()
    except OSError as error:
        return errno.errorcode.get(error.errno or 0, str(error))
    return restored.WHOLE if data == _contents(path.name) else f"{len(data)} wrong bytes" if data else restored.EMPTY
