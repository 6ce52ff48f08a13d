"""One tree of three volumes, which begin in different Raft groups. Several other workloads run in each.

Each process stays in one volume through an open directory, like a shell's working directory, so it does not depend on the other
volumes' Raft groups. One more process on each mount tries to rename and link across the junctions.

A key is VOLUME/WORKLOAD/KEY, with the key of that workload.
"""

from __future__ import annotations

import errno
import os
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from jepsen.checkers import unique
from jepsen.checkers.verdict import Violation
from jepsen.history import OK, Operation
from jepsen.workloads.appends import AppendsWorkload
from jepsen.workloads.locks import LocksWorkload
from jepsen.workloads.names import NamesWorkload
from jepsen.workloads.numbers import NumbersWorkload
from jepsen.workloads.unlinked import UnlinkedWorkload
from jepsen.workloads.versions import VersionsWorkload
from jepsen.workloads.workload import Recorder, Workload

#: Each volume's path, relative to the root of a mount. The last junction is inside an attached volume.
PLACES: Final = {"main": "", "second": "second", "third": "second/third"}
PROCESSES: Final = len(PLACES) + 1
ACROSS: Final = "across"  # replaces VOLUME in the keys of operations across junctions
_ALL: Final[tuple[Workload, ...]] = (
    AppendsWorkload(),
    LocksWorkload(),
    NamesWorkload(),
    NumbersWorkload(),
    UnlinkedWorkload(),
    VersionsWorkload(),
)
_PARTS: Final = {part.name: part for part in _ALL}
#: The expected results: the error, the source's link count afterwards, and whether the target exists.
_REFUSED: Final = {"rename": ["EXDEV", 1, False], "link": ["EXDEV", 1, False], "rename-directory": ["EXDEV", 2, False]}


def volume_of(operation: Operation) -> str:
    """Return the name of the operation's volume, or ACROSS."""
    return operation.key.partition("/")[0]


def _top(root: Path, volume: str) -> Path:
    return root.parent / PLACES[volume] / root.name


class JunctionsWorkload:
    name = "junctions"
    promise = "Attached volumes keep all promises, share no inode number, and refuse renames and links across junctions."

    def prepare(self, root: Path) -> None:
        for volume in PLACES:
            (_top(root, volume) / ACROSS).mkdir(parents=True)
            for name, part in _PARTS.items():
                (_top(root, volume) / name).mkdir()
                part.prepare(_top(root, volume) / name)

    def program(self, root: Path, recorder: Recorder) -> Callable[[], None]:
        volume = (*PLACES, ACROSS)[recorder.process % PROCESSES]
        if volume == ACROSS:
            return partial(_cross, root, recorder)
        top = Path(f"/proc/self/fd/{os.open(_top(root, volume), os.O_RDONLY | os.O_DIRECTORY)}")
        steps = [(name, part.program(top / name, recorder)) for name, part in _PARTS.items()]

        def step() -> None:
            name, part_step = recorder.rng.choice(steps)
            recorder.prefix = f"{volume}/{name}/"
            part_step()

        return step

    def finish(self, root: Path, recorder: Recorder) -> None:
        for volume in PLACES:
            for name, part in _PARTS.items():
                recorder.prefix = f"{volume}/{name}/"
                part.finish(_top(root, volume) / name, recorder)

    def check(self, operations: Sequence[Operation]) -> list[Violation]:
        parts: dict[tuple[str, str], list[Operation]] = defaultdict(list)
        violations = unique.check_numbers(operations)
        for operation in operations:
            volume, name, key = operation.key.split("/", 2)
            if volume != ACROSS:
                parts[volume, name].append(replace(operation, key=key))
            elif operation.kind == OK and operation.result != _REFUSED[operation.op]:
                message = f"{operation.op} from {name} to {key} gave {operation.result}"
                violations.append(Violation("nothing crosses a junction", message, (operation,)))
        for (volume, name), subhistory in parts.items():
            if name != NumbersWorkload.name:
                violations += [
                    replace(violation, what=f"in {volume}: {violation.what}") for violation in _PARTS[name].check(subhistory)
                ]
        return violations


def _cross(root: Path, recorder: Recorder) -> None:
    source, target = recorder.rng.sample(sorted(PLACES), 2)
    op, name = recorder.rng.choice(sorted(_REFUSED)), recorder.name()
    attempt = partial(try_across, op, _top(root, source) / ACROSS / name, _top(root, target) / ACROSS / name)
    recorder.invoke(op, f"{ACROSS}/{source}/{target}", name, attempt)


def try_across(op: str, source: Path, target: Path) -> list[Any]:
    """Make the source, try the operation, and remove the source. Returns a list as in _REFUSED. Raises OSError."""
    make, remove = (Path.mkdir, Path.rmdir) if op == "rename-directory" else (Path.touch, Path.unlink)
    make(source)
    try:
        (os.link if op == "link" else os.rename)(source, target)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        outcome = ["EXDEV", source.stat().st_nlink, target.exists()]
        remove(source)
        return outcome
    return ["no error"]
