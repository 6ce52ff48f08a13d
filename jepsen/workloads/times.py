"""Tests the features that depend on clocks: the trash and file timestamps. The workload's own clock is correct."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from jepsen.checkers.verdict import Violation
from jepsen.history import OK, Operation
from jepsen.workloads.trees import sync_path
from jepsen.workloads.workload import Recorder

#: The tolerated error of a timestamp: far more than a call's latency, and far less than the clock jumps.
OFF_MAX_S: Final = 600.0
_REPEATS: Final = (1, 1000)  # how often a file repeats its name, which gives inline data or an object


class TimesWorkload:
    name = "times"
    promise = (
        "Removed files stay in the trash, no ctime is before its mtime, and files get the real time once clocks are right."
    )

    def prepare(self, root: Path) -> None:
        """No setup is needed."""

    def program(self, root: Path, recorder: Recorder) -> Callable[[], None]:
        def step() -> None:
            name = recorder.name()
            data = name.encode() * recorder.rng.choice(_REPEATS)
            if recorder.invoke("write", name, None, lambda: _write(root / name, data)).ok:
                recorder.invoke("remove", name, len(data), lambda: _remove(root / name))

        return step

    def finish(self, root: Path, recorder: Recorder) -> None:
        """Record the error of a new file's timestamps, and the contents of the trash."""
        name = recorder.name()
        recorder.invoke("off", name, None, lambda: [round(ns / 1e9 - time.time()) for ns in _write(root / name, b"x")])
        recorder.invoke("trash", "", None, lambda: _intact(root.parent / ".trash"), changes=False)

    def check(self, operations: Sequence[Operation]) -> list[Violation]:
        successes = [operation for operation in operations if operation.kind == OK]
        violations = [
            Violation("times are in order", f"{operation.key} has a ctime before its mtime", (operation,))
            for operation in successes
            if operation.op == "write" and operation.result[1] < operation.result[0]
        ]
        violations += [
            Violation("times are right in the end", f"{operation.key} is off by {operation.result} s", (operation,))
            for operation in successes
            if operation.op == "off" and max(map(abs, operation.result)) > OFF_MAX_S
        ]
        for listing in [operation for operation in successes if operation.op == "trash"]:
            lost = [
                operation
                for operation in successes
                if operation.op == "remove" and listing.result.get(operation.key) != operation.value
            ]
            if lost:
                violations.append(
                    Violation("the trash keeps its files", f"{len(lost)} are missing or damaged", tuple(lost[:3]))
                )
        return violations


def _write(path: Path, data: bytes) -> list[int]:
    """Write and sync a file, and return its [mtime, ctime] in nanoseconds."""
    with open(path, "wb", buffering=0) as file:
        file.write(data)
        os.fsync(file.fileno())
    stat = path.stat()
    return [stat.st_mtime_ns, stat.st_ctime_ns]


def _remove(path: Path) -> None:
    path.unlink()
    sync_path(path.parent)


def _intact(trash: Path) -> dict[str, int]:
    """Return the sizes of the intact files in the trash, by their original names."""
    files = {path.name.split("-", 2)[2]: path.read_bytes() for path in trash.rglob("*") if path.is_file()}
    return {name: len(data) for name, data in files.items() if not data.replace(name.encode(), b"")}
