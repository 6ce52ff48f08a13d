"""Processes write and close files without fsync, while a rival process makes conflicting changes through another mount."""

from __future__ import annotations

import contextlib
import errno
import os
import re
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from jepsen.checkers import kept
from jepsen.checkers.verdict import Violation
from jepsen.history import Operation
from jepsen.workloads.trees import mounts, sync_path
from jepsen.workloads.workload import Recorder

#: File sizes: inline, packed, and large enough that `close` waits for the servers.
_SIZES: Final = (100, 20_000, 1_200_000)
_SIZE_WEIGHTS: Final = (80, 119, 1)
_FILES: Final = 40  # in one directory
_REWRITTEN: Final = "rewritten"
#: The longest pauses. A rival causes a recall, and a new directory needs the servers. If either happened more often, the mounts
#: would have no unsent changes.
_PAUSE_S: Final = 0.2
_RIVAL_PAUSE_S: Final = 5.0
_REFUSALS: Final = (errno.EEXIST, errno.ENOENT, errno.ENOTEMPTY, errno.ESTALE)
_SET_ASIDE: Final = re.compile(r"set aside /?(\S+) as (/.*?): ")


class ClosedFilesWorkload:
    name = "closed-files"
    promise = "A surviving mount keeps every closed file: it is in place, or it was set aside and the log says where."

    def __init__(self) -> None:
        self._newest: dict[int, str] = {}  # the last file of each process on this mount

    def prepare(self, root: Path) -> None:
        """No setup is needed."""

    def program(self, root: Path, recorder: Recorder) -> Callable[[], None]:
        if recorder.process == 1 and len(mounts(root)) > 1:
            return partial(self._rival, root, recorder)
        process, directory, count = recorder.process, "", _FILES

        def step() -> None:
            nonlocal directory, count
            time.sleep(recorder.rng.random() * _PAUSE_S)
            if count >= _FILES:
                directory = f"{root.name}/{recorder.name()}"
                if not recorder.invoke("mkdir", directory, None, (root.parent / directory).mkdir).ok:
                    return
                count = 0
            count += 1
            name, flags = (_REWRITTEN, os.O_TRUNC) if recorder.rng.random() < 0.25 else (recorder.name(), os.O_EXCL)
            if _write_and_close(recorder, root, f"{directory}/{name}", flags):
                self._newest[process] = f"{directory}/{name}"
            else:
                count = _FILES

        return step

    def _rival(self, root: Path, recorder: Recorder) -> None:
        """Make conflicting changes to a recent file through another mount.

        Most of them fail, unless the mount that wrote the file is unreachable and has not sent it to the servers yet.
        """
        time.sleep(recorder.rng.random() * _RIVAL_PAUSE_S)
        if not self._newest:
            return
        key = recorder.rng.choice(sorted(self._newest.values()))
        client, other_root = recorder.rng.choice([mount for mount in mounts(root).items() if mount[0] != recorder.client])
        rival, directory = recorder.on(client), (other_root.parent / key).parent
        rival.invoke(kept.RIVAL, key, "chmod", partial(os.chmod, directory / _REWRITTEN, 0o600), _REFUSALS)
        if recorder.rng.random() < 0.3:
            rival.invoke(kept.RIVAL, key, "rmdir", directory.rmdir, _REFUSALS)
        if not key.endswith(_REWRITTEN):
            _write_and_close(rival, other_root, key, os.O_EXCL, recorder.name())

    def finish(self, root: Path, recorder: Recorder) -> None:
        for mount_root in mounts(root).values():
            with contextlib.suppress(OSError):  # the sync can fail if files were set aside
                sync_path(mount_root)
        log = root.parents[2] / f"{root.parent.name}.log"
        recorder.invoke(kept.LOOK, "", None, partial(_read_marks, root), changes=False)
        recorder.invoke(kept.ASIDE, "", None, partial(_set_aside_files, log), changes=False)

    def check(self, operations: Sequence[Operation]) -> list[Violation]:
        return kept.check(operations)


def _write_and_close(recorder: Recorder, root: Path, key: str, flags: int, name: str = "") -> bool:
    """Write and close a file, and return whether that succeeded. Only an error of the open counts as a definite failure."""
    mark = f"{name or recorder.name()}:{recorder.rng.choices(_SIZES, _SIZE_WEIGHTS)[0]}"

    def write() -> None:
        fd = os.open(root.parent / key, os.O_WRONLY | os.O_CREAT | flags, 0o644)
        try:
            with open(fd, "wb") as file:
                file.write(_contents(mark))
        except OSError as error:
            raise OSError(errno.EIO if error.errno in _REFUSALS else error.errno, error.strerror) from error

    return recorder.invoke(kept.CLOSE, key, mark, write, _REFUSALS).ok


def _contents(mark: str) -> bytes:
    size = int(mark.rpartition(":")[2])
    return (f"{mark}\n".encode() * (size // len(mark) + 1))[:size]


def _mark_of(path: Path) -> str:
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return kept.MISSING
    header = re.match(rb"([\d-]+:\d{1,7})\n", data)
    return header[1].decode() if header and _contents(header[1].decode()) == data else f"{len(data)} other bytes"


def _read_marks(root: Path) -> dict[str, str]:
    return {str(path.relative_to(root.parent)): _mark_of(path) for path in root.glob("*/*") if path.is_file()}


def _set_aside_files(log: Path) -> list[list[str]]:
    return [
        [path, new_path, _mark_of(Path(new_path))] for path, new_path in _SET_ASIDE.findall(log.read_text(errors="replace"))
    ]
