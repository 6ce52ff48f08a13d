"""What depends on clocks: the trash, and the times of files. The programs' own clock is right."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from jepsen.checkers.verdict import Violation
from jepsen.history import OK, Operation
from jepsen.workloads.trees import sync_path
from jepsen.workloads.workload import Hands

#: Far more than a call takes, and far less than clocks jump.
OFF_MAX_S: Final = 600.0
_REPEATS: Final = (1, 1000)  # of its name in a file: inline data, or an object


class TimesWorkload:
    name = "times"
    promise = (
        "Removed files stay in the trash, no ctime is before its mtime, and files get the real time once clocks are right."
    )

    def prepare(self, root: Path) -> None:
        """Nothing is needed."""

    def program(self, root: Path, hands: Hands) -> Callable[[], None]:
        def step() -> None:
            name = hands.name()
            data = name.encode() * hands.rng.choice(_REPEATS)
            if hands.ask("write", name, None, lambda: _write(root / name, data)).ok:
                hands.ask("remove", name, len(data), lambda: _remove(root / name))

        return step

    def finish(self, root: Path, hands: Hands) -> None:
        """How far the time of a new file is off, and what the trash holds."""
        name = hands.name()
        hands.ask("off", name, None, lambda: [round(ns / 1e9 - time.time()) for ns in _write(root / name, b"x")])
        hands.ask("trash", "", None, lambda: _intact(root.parent / ".trash"), changes=False)

    def check(self, operations: Sequence[Operation]) -> list[Violation]:
        done = [one for one in operations if one.kind == OK]
        found = [
            Violation("times are in order", f"{one.key} has a ctime before its mtime", (one,))
            for one in done
            if one.op == "write" and one.result[1] < one.result[0]
        ]
        found += [
            Violation("times are right in the end", f"{one.key} is off by {one.result} s", (one,))
            for one in done
            if one.op == "off" and max(map(abs, one.result)) > OFF_MAX_S
        ]
        for listing in [one for one in done if one.op == "trash"]:
            lost = [one for one in done if one.op == "remove" and listing.result.get(one.key) != one.value]
            if lost:
                found.append(Violation("the trash keeps its files", f"{len(lost)} are missing or damaged", tuple(lost[:3])))
        return found


def _write(path: Path, data: bytes) -> list[int]:
    """Returns the file's mtime and ctime."""
    with open(path, "wb", buffering=0) as file:
        file.write(data)
        os.fsync(file.fileno())
    found = path.stat()
    return [found.st_mtime_ns, found.st_ctime_ns]


def _remove(path: Path) -> None:
    path.unlink()
    sync_path(path.parent)


def _intact(trash: Path) -> dict[str, int]:
    """The former names of the files that still have their contents, with their sizes."""
    files = {path.name.split("-", 2)[2]: path.read_bytes() for path in trash.rglob("*") if path.is_file()}
    return {name: len(data) for name, data in files.items() if not data.replace(name.encode(), b"")}
