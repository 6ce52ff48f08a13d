"""Linux as the judge of who may know what. Nothing here knows a rule of KeelFS.

The directory GUARDED of the first volume has a twin on the local disk. Each name in it is unique, and so is each line of its
files. Both are *secrets*. After each change, the kernel is asked as each user which of them that user can get at in the twin.
A user may never find any other secret in the volume.

The twin has no trash. Its snapshots are copies, which a user can open while they can enter the directory that has them.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

from tests.kit.real.users import USERS, User
from tests.system.whole.identities import being
from tests.system.whole.tree import GUARDED, Tree, build, scan

NAME: Final = re.compile(r"hush\d+")
CONTENT: Final = re.compile(r"secret\d+")


class Kept(NamedTuple):
    """A snapshot. `directory` is an inode number of the volume, and `offers` has what each user can get at in the copy."""

    directory: int
    name: str
    tree: Tree
    offers: dict[User, set[str]]


class Removed(NamedTuple):
    """What a restore from the trash should bring back. `directory` is an inode number of the volume."""

    directory: int
    name: str
    tree: Tree


class Twin:
    """The twin below `home`. `known` has the secrets that each user could get at so far."""

    def __init__(self, home: Path) -> None:
        self.home, self.top = home, home / GUARDED
        self.known: dict[User, set[str]] = {user: set() for user in USERS}
        self.snapshots: list[Kept] = []
        self.removed: list[Removed] = []
        self._numbers = itertools.count()

    def new_name(self) -> str:
        return f"hush{next(self._numbers)}"

    def new_content(self) -> bytes:
        return f"secret{next(self._numbers)}\n".encode()

    def paths(self) -> list[Path]:
        """List the top and all entries, in a fixed order."""
        return [self.top, *sorted(self.top.rglob("*"))]

    def on(self, mount: Path, path: Path) -> Path:
        """Return the path on a mount that corresponds to a path of the twin."""
        return mount / path.relative_to(self.home)

    def directories(self, mount: Path) -> dict[int, Path]:
        """Return the directories by their inode numbers in the volume, which last through renames and `adopt`."""
        return {self.on(mount, path).stat().st_ino: path for path in self.paths() if path.is_dir()}

    def learn(self, mount: Path) -> dict[User, set[str]]:
        """Add what each user can get at now to `known`, and return the secrets that are new to them."""
        paths, directories = self.paths(), self.directories(mount) if self.snapshots else {}
        gains = {}
        for user, known in self.known.items():
            with being(user):
                secrets = _within_reach(paths)
                for snapshot in self.snapshots:
                    if snapshot.directory in directories and os.access(directories[snapshot.directory], os.X_OK):
                        secrets |= snapshot.offers[user]
            gains[user] = secrets - known
            known |= secrets
        return gains

    def keep(self, mount: Path, directory: Path, name: str) -> None:
        """Take a snapshot."""
        build(tree := scan(directory), copy := self.home / "copy")
        paths, offers = list(copy.rglob("*")), {}
        for user in USERS:
            with being(user):
                offers[user] = _within_reach(paths)
        shutil.rmtree(copy)
        self.snapshots.append(Kept(self.on(mount, directory).stat().st_ino, name, tree, offers))

    def adopt(self, mount: Path) -> dict[User, set[str]]:
        """Make the twin a copy of the volume's directory, and return the contents that this reveals to each user.

        A command may give its result narrower permissions than `cp -a` would, and later steps must start from those.
        """
        shutil.rmtree(self.top)
        build(scan(mount / GUARDED), self.top)
        gains = {user: set(filter(CONTENT.match, secrets)) for user, secrets in self.learn(mount).items()}
        return {user: contents for user, contents in gains.items() if contents}


def contents_of(path: Path) -> set[str]:
    """Return the secrets in a file, or none if the caller cannot read it."""
    with contextlib.suppress(PermissionError, FileNotFoundError, IsADirectoryError):
        return set(CONTENT.findall(path.read_text(errors="replace")))
    return set()


def _within_reach(paths: Iterable[Path]) -> set[str]:
    """Return the secrets that the caller can get at, even without listing a directory."""
    return {secret for path in paths if os.path.lexists(path) for secret in (path.name, *contents_of(path))}
