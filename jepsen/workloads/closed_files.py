"""Programs close files and never call fsync. One of them gets in their way, through another mount."""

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
from jepsen.workloads.workload import Hands

#: Inline, in a pack, and so large that `close` waits for the servers.
_SIZES: Final = (100, 20_000, 1_200_000)
_SHARES: Final = (80, 119, 1)
_FILES: Final = 40  # in one directory
_REWRITTEN: Final = "rewritten"
#: The longest pauses. A rival ends a lease, and a new directory needs the servers: with more of them, nothing would be unsent.
_PAUSE_S: Final = 0.2
_RIVAL_PAUSE_S: Final = 5.0
_REFUSALS: Final = (errno.EEXIST, errno.ENOENT, errno.ENOTEMPTY, errno.ESTALE)
_SET_ASIDE: Final = re.compile(r"set aside /?(\S+) as (/.*?): ")


class ClosedFilesWorkload:
    name = "closed-files"
    promise = "A mount that lives keeps every closed file: it is in place, or it was set aside and the log says where."

    def __init__(self) -> None:
        self._newest: dict[int, str] = {}  # the last file of each process on this mount

    def prepare(self, root: Path) -> None:
        """Nothing is needed."""

    def program(self, root: Path, hands: Hands) -> Callable[[], None]:
        if hands.process == 1 and len(mounts(root)) > 1:
            return partial(self._rival, root, hands)
        process, directory, count = hands.process, "", _FILES

        def step() -> None:
            nonlocal directory, count
            time.sleep(hands.rng.random() * _PAUSE_S)
            if count >= _FILES:
                directory = f"{root.name}/{hands.name()}"
                if not hands.ask("mkdir", directory, None, (root.parent / directory).mkdir).ok:
                    return
                count = 0
            count += 1
            name, flags = (_REWRITTEN, os.O_TRUNC) if hands.rng.random() < 0.25 else (hands.name(), os.O_EXCL)
            if _close(hands, root, f"{directory}/{name}", flags):
                self._newest[process] = f"{directory}/{name}"
            else:
                count = _FILES

        return step

    def _rival(self, root: Path, hands: Hands) -> None:
        """Most of this is refused, unless the file's own mount is away and has not sent it."""
        time.sleep(hands.rng.random() * _RIVAL_PAUSE_S)
        if not self._newest:
            return
        key = hands.rng.choice(sorted(self._newest.values()))
        client, other = hands.rng.choice([one for one in mounts(root).items() if one[0] != hands.client])
        there, directory = hands.on(client), (other.parent / key).parent
        there.ask(kept.RIVAL, key, "chmod", partial(os.chmod, directory / _REWRITTEN, 0o600), _REFUSALS)
        if hands.rng.random() < 0.3:
            there.ask(kept.RIVAL, key, "rmdir", directory.rmdir, _REFUSALS)
        if not key.endswith(_REWRITTEN):
            _close(there, other, key, os.O_EXCL, hands.name())

    def finish(self, root: Path, hands: Hands) -> None:
        for one in mounts(root).values():
            with contextlib.suppress(OSError):  # it may report what was set aside
                sync_path(one)
        log = root.parents[2] / f"{root.parent.name}.log"
        hands.ask(kept.LOOK, "", None, partial(_look, root), changes=False)
        hands.ask(kept.ASIDE, "", None, partial(_aside, log), changes=False)

    def check(self, operations: Sequence[Operation]) -> list[Violation]:
        return kept.check(operations)


def _close(hands: Hands, root: Path, key: str, flags: int, name: str = "") -> bool:
    """Write a file and close it. Only the open may be refused."""
    mark = f"{name or hands.name()}:{hands.rng.choices(_SIZES, _SHARES)[0]}"

    def write() -> None:
        fd = os.open(root.parent / key, os.O_WRONLY | os.O_CREAT | flags, 0o644)
        try:
            with open(fd, "wb") as file:
                file.write(_contents(mark))
        except OSError as error:
            raise OSError(errno.EIO if error.errno in _REFUSALS else error.errno, error.strerror) from error

    return hands.ask(kept.CLOSE, key, mark, write, _REFUSALS).ok


def _contents(mark: str) -> bytes:
    size = int(mark.rpartition(":")[2])
    return (f"{mark}\n".encode() * (size // len(mark) + 1))[:size]


def _mark_of(path: Path) -> str:
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return kept.MISSING
    first = re.match(rb"([\d-]+:\d{1,7})\n", data)
    return first[1].decode() if first and _contents(first[1].decode()) == data else f"{len(data)} other bytes"


def _look(root: Path) -> dict[str, str]:
    return {str(path.relative_to(root.parent)): _mark_of(path) for path in root.glob("*/*") if path.is_file()}


def _aside(log: Path) -> list[list[str]]:
    return [[path, place, _mark_of(Path(place))] for path, place in _SET_ASIDE.findall(log.read_text(errors="replace"))]
