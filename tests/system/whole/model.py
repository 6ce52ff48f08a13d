"""The expected state of the volumes. The live files are in a local directory, so Linux decides what each system call does."""

from __future__ import annotations

import itertools
import os
import shutil
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

from tests.kit.real.cluster import VOLUME
from tests.system.whole.ages import Ages
from tests.system.whole.tree import JUNCTION, Tree, scan

#: A path from the top of a mount, or of the model.
Place = PurePosixPath

#: Where each volume appears.
VOLUMES: Final = {VOLUME: Place(), "second": Place(JUNCTION)}
#: The directories in which the verbs work. They are never removed or renamed, so snapshots, quotas and mounts stay on them.
AREAS: Final = (Place("one"), Place("two"), Place(JUNCTION, "three"))


def volume_of(place: Place) -> str:
    return next(name for name, top in reversed(VOLUMES.items()) if place.is_relative_to(top))


def area_of(place: Place) -> Place:
    return next(area for area in AREAS if place.is_relative_to(area))


class Snapshot(NamedTuple):
    directory: Place
    tree: Tree


class Backup(NamedTuple):
    name: str
    volume: str
    tree: Tree


@dataclass(slots=True)
class OpenFile:
    """A file that is open both on a mount and in the model.

    While `is_dirty` is set, other mounts need not show its last write yet. `directories` has descriptors of the model's
    directories in which it has names, or had its last ones. `is_linkable` is set for a file from O_TMPFILE that never had one.
    """

    place: Place
    mount: str
    real: int
    modelled: int
    is_dirty: bool = False
    is_linkable: bool = False
    directories: list[int] = field(default_factory=list)

    def close_in_model(self) -> None:
        for fd in (self.modelled, *self.directories):
            os.close(fd)


@dataclass(slots=True)
class Model:
    """The expected state of all volumes.

    - `top` is the directory with the live files.
    - `trash` is the directory with the removed files, and `trashed` lists their original paths.
    - `groups` maps each volume to its Raft group.
    - `arrivals` numbers the checkpoints.
    - `has_future_log` is set if the clock has been ahead at some time since the last disaster.
    - `tally` counts what policies have done with files.
    """

    top: Path
    trash: Path
    groups: dict[str, int]
    snapshots: dict[str, Snapshot] = field(default_factory=dict)
    backups: list[Backup] = field(default_factory=list)
    trashed: list[Place] = field(default_factory=list)
    open_files: list[OpenFile] = field(default_factory=list)
    new_data_keys: int = 0
    has_started: bool = False  # whether all servers have ever restarted together
    ages: Ages = field(default_factory=Ages)
    arrivals: Iterator[int] = field(default_factory=itertools.count)
    has_future_log: bool = False
    tally: dict[str, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))

    def tree(self, place: Place) -> Tree:
        return scan(self.top / place)

    def below(self, areas: Iterable[Place], is_wanted: Callable[[os.DirEntry[str]], bool] = lambda _: True) -> list[Place]:
        """List the entries below `areas` for which `is_wanted` is true, recursively and in a fixed order."""
        places = []
        for directory in areas:
            for entry in sorted(os.scandir(self.top / directory), key=lambda entry: entry.name):
                places += [directory / entry.name] if is_wanted(entry) else []
                places += self.below([directory / entry.name], is_wanted) if is_directory(entry) else []
        return places

    def open_on(self, mount: str) -> list[OpenFile]:
        return [file for file in self.open_files if file.mount == mount]

    def names_of(self, file: OpenFile) -> list[Place]:
        ino = os.fstat(file.modelled).st_ino
        return self.below(AREAS, lambda entry: entry.inode() == ino)

    def follow_open_files(self) -> None:
        """Note where the open files are, after a change that may have moved them."""
        if self.open_files:
            inodes = {os.fstat(file.modelled).st_ino for file in self.open_files}
            places = self.below(AREAS, lambda entry: entry.inode() in inodes)
            for file in self.open_files:
                info = os.fstat(file.modelled)
                if parents := [place.parent for place in places if os.path.samestat((self.top / place).lstat(), info)]:
                    self.note_directories(file, parents)

    def note_directories(self, file: OpenFile, directories: Iterable[Place]) -> None:
        while file.directories:
            os.close(file.directories.pop())
        file.directories += [os.open(self.top / directory, os.O_PATH) for directory in directories]

    def remove(self, place: Place) -> None:
        shutil.rmtree(self.top / place)


def is_directory(entry: os.DirEntry[str]) -> bool:
    return entry.is_dir(follow_symlinks=False)


def is_file(entry: os.DirEntry[str]) -> bool:
    return entry.is_file(follow_symlinks=False)
