"""Snapshots that are created, read and deleted while programs on all mounts change the directories in them.

Each mount has three kinds of processes. One works on the snapshots. One changes new directories of its own, and only closes its
files. One makes each change of a directory on a random mount, and syncs it.
"""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from jepsen.checkers import snapshots, trees
from jepsen.checkers.verdict import Violation
from jepsen.history import Operation
from jepsen.workloads.trees import Place, Program, mounts
from jepsen.workloads.workload import Hands
from keelfs import Volume
from keelfs.changes import target_url

_LIST: Final = ".snapshots"
_LONGEST: Final = 60  # changes in one directory
_BURSTS: Final = (1, 1, 10)
_KEPT: Final = 4  # snapshots of one process
_PAUSE_S: Final = 0.2  # the longest. With more snapshots, a leaseholder would have nothing unsent


class SnapshotsWorkload:
    name = "snapshots"
    promise = "A snapshot shows one moment, with all that was closed on any mount before it, and never changes."

    def prepare(self, root: Path) -> None:
        """Nothing is needed."""

    def program(self, root: Path, hands: Hands) -> Callable[[], None]:
        everywhere = [(hands.on(client), path) for client, path in mounts(root).items()]
        if hands.process % 3 == 0:
            return _keeper(root, hands, everywhere)
        return _writer(hands, [(hands, root)] if hands.process % 3 == 1 else everywhere)

    def finish(self, root: Path, hands: Hands) -> None:
        listed = hands.ask(snapshots.LIST, "", None, partial(_names, root), changes=False)
        for name in listed.value if listed.ok else ():
            _read(hands, root, name)

    def check(self, operations: Sequence[Operation]) -> list[Violation]:
        return snapshots.check(operations)


def _writer(hands: Hands, places: list[tuple[Hands, Path]]) -> Callable[[], None]:
    rng, writer = hands.rng, hands.name()
    keys = (f"{writer}.{count:06}" for count in itertools.count())
    program = Program(next(keys), rng)

    def changed() -> bool:
        """Whether this directory can be used further."""
        there, root = rng.choice(places)
        op, value = program.next() if program.tree else ("mkdir", [""])
        change = partial(program.change, there, Place(root, program.key))
        return change(op, *value).ok and (len(places) == 1 or change(trees.SYNC, "").ok) and program.count < _LONGEST

    def step() -> None:
        nonlocal program
        if not all(changed() for _ in range(rng.choice(_BURSTS))):
            program = Program(next(keys), rng)

    return step


def _keeper(root: Path, hands: Hands, places: list[tuple[Hands, Path]]) -> Callable[[], None]:
    rng, volume, kept = hands.rng, Volume(str(target_url(os.fspath(root)))), list[str]()

    def step() -> None:
        time.sleep(rng.random() * _PAUSE_S)
        if kept and rng.random() < 0.4:
            _read(*rng.choice(places), rng.choice(kept))
        elif len(kept) < _KEPT:
            name = hands.name()
            if hands.ask(snapshots.CREATE, name, None, partial(volume.create_snapshot, "/", name)).ok:
                kept.append(name)
        else:  # any of them, so that its versions go to an older one or are dropped
            name = kept.pop(rng.randrange(len(kept)))
            _read(*rng.choice(places), name)
            hands.ask(snapshots.DELETE, name, None, partial(volume.delete_snapshot, "/", name))

    return step


def _names(root: Path) -> list[str]:
    return sorted(os.listdir(root / _LIST)) if (root / _LIST).exists() else []


def _read(hands: Hands, root: Path, name: str) -> None:
    hands.ask(snapshots.READ, name, None, partial(contents_of, root / _LIST / name), changes=False)


def contents_of(top: Path) -> list[Any]:
    """All directories, and a look at the two newest of each writer. Raises OSError."""
    looks = {}
    for _, keys in itertools.groupby(sorted(os.listdir(top)), lambda key: key.partition(".")[0]):
        for key in list(keys)[-2:]:
            place = Place(top, key)
            looks[key] = place.look(place.look([])[0])
    return [sorted(os.listdir(top)), looks]  # last, so that it fails if the mount has died meanwhile
