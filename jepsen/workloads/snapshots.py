"""Snapshots that are created, read and deleted while programs on all mounts change the directories in them.

Each mount has three kinds of processes. The first manages snapshots. The second changes its own new directories without
syncing. The third makes each change on a random mount, and syncs it.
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
from jepsen.workloads.workload import Recorder
from keelfs import Volume
from keelfs.rpc.changes import target_url

_LIST: Final = ".snapshots"
_CHANGES_MAX: Final = 60  # per directory
_BURSTS: Final = (1, 1, 10)
_SNAPSHOTS_MAX: Final = 4  # per process
_PAUSE_S: Final = 0.2  # at most; more frequent snapshots would leave leaseholders no unsent changes


class SnapshotsWorkload:
    name = "snapshots"
    promise = "A snapshot shows one moment, with all that was closed on any mount before it, and never changes."

    def prepare(self, root: Path) -> None:
        """No setup is needed."""

    def program(self, root: Path, recorder: Recorder) -> Callable[[], None]:
        all_mounts = [(recorder.on(client), path) for client, path in mounts(root).items()]
        if recorder.process % 3 == 0:
            return _snapshot_manager(root, recorder, all_mounts)
        return _writer(recorder, [(recorder, root)] if recorder.process % 3 == 1 else all_mounts)

    def finish(self, root: Path, recorder: Recorder) -> None:
        listing = recorder.invoke(snapshots.LIST, "", None, partial(_names, root), changes=False)
        for name in listing.value if listing.ok else ():
            _read(recorder, root, name)

    def check(self, operations: Sequence[Operation]) -> list[Violation]:
        return snapshots.check(operations)


def _writer(recorder: Recorder, places: list[tuple[Recorder, Path]]) -> Callable[[], None]:
    rng, writer = recorder.rng, recorder.name()
    keys = (f"{writer}.{count:06}" for count in itertools.count())
    program = Program(next(keys), rng)

    def change_once() -> bool:
        """Make one change, and return whether to continue in this directory."""
        mount_recorder, root = rng.choice(places)
        op, value = program.next() if program.tree else ("mkdir", [""])
        change = partial(program.change, mount_recorder, Place(root, program.key))
        return change(op, *value).ok and (len(places) == 1 or change(trees.SYNC, "").ok) and program.count < _CHANGES_MAX

    def step() -> None:
        nonlocal program
        if not all(change_once() for _ in range(rng.choice(_BURSTS))):
            program = Program(next(keys), rng)

    return step


def _snapshot_manager(root: Path, recorder: Recorder, places: list[tuple[Recorder, Path]]) -> Callable[[], None]:
    rng = recorder.rng
    volume = Volume(str(target_url(os.fspath(root))))
    names: list[str] = []

    def step() -> None:
        time.sleep(rng.random() * _PAUSE_S)
        if names and rng.random() < 0.4:
            _read(*rng.choice(places), rng.choice(names))
        elif len(names) < _SNAPSHOTS_MAX:
            name = recorder.name()
            if recorder.invoke(snapshots.CREATE, name, None, partial(volume.create_snapshot, "/", name)).ok:
                names.append(name)
        else:  # delete a random snapshot, so that its versions either pass to an older one or are dropped
            name = names.pop(rng.randrange(len(names)))
            _read(*rng.choice(places), name)
            recorder.invoke(snapshots.DELETE, name, None, partial(volume.delete_snapshot, "/", name))

    return step


def _names(root: Path) -> list[str]:
    return sorted(os.listdir(root / _LIST)) if (root / _LIST).exists() else []


def _read(recorder: Recorder, root: Path, name: str) -> None:
    recorder.invoke(snapshots.READ, name, None, partial(contents_of, root / _LIST / name), changes=False)


def contents_of(top: Path) -> list[Any]:
    """Return the names of all directories, and the contents of each writer's two newest. Raises OSError."""
    contents = {}
    for _, keys in itertools.groupby(sorted(os.listdir(top)), lambda key: key.partition(".")[0]):
        for key in list(keys)[-2:]:
            place = Place(top, key)
            contents[key] = place.look(place.look([])[0])
    return [sorted(os.listdir(top)), contents]  # last, so that it fails if the mount has died meanwhile
