"""A directory tree that is rebuilt from the changelog alone, by the rules of docs/reference/changelog.md."""

from __future__ import annotations

import os
import stat
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import Final

from keelfs.rpc.changes import Change
from tests.kit.real.file_calls import EXCHANGE, WHITEOUT

_MADE_TYPES: Final = {"create": stat.S_IFREG, "mkdir": stat.S_IFDIR, "symlink": stat.S_IFLNK}
_REMOVING: Final = frozenset({"unlink", "rmdir", "remove_tree", "expire"})
_TRASH: Final = PurePosixPath("/.trash")
_TOP: Final = ""


@dataclass(slots=True)
class _Node:
    """A file of any type. `ino` and `type` are 0 if unknown. Without a type, the entries are unknown too."""

    ino: int = 0
    type: int = 0
    entries: dict[str, _Node] = field(default_factory=dict)


class RebuiltTree:
    """The names, types and inode numbers at and below `top`, a path from the volume's root. The tree follows its renames.

    A change that does not fit the tree raises AssertionError, because an earlier one is then missing, or this one repeated. A
    change with `rescan` leaves a gap at its path, and changes inside a gap are ignored. Only `compare` looks at a mount to fill
    the gaps, and it checks everything around them.
    """

    def __init__(self, top: str = "/") -> None:
        """Start with an empty volume."""
        self._top = PurePosixPath(top)
        self._above = {} if self._top.name else {_TOP: _Node(type=stat.S_IFDIR)}
        self._types: dict[int, int] = {}  # by inode, for hard links

    def forget(self) -> None:
        """Make the whole tree a gap."""
        self._above = {_TOP: _Node()}

    def apply(self, change: Change) -> None:
        path, new_path = (PurePosixPath(os.fsdecode(raw or b"")) for raw in (change.path, change.new_path))
        try:
            self._apply(change, path, new_path)
        except AssertionError as error:
            raise AssertionError(f"the changelog's {change.op} of {path} does not fit the rebuilt tree: {error}") from error

    def _apply(self, change: Change, path: PurePosixPath, new_path: PurePosixPath) -> None:
        if change.rescan and change.path is None and change.new_path is None:
            self.forget()
        elif change.op == "rename":
            self._rename(change, path, new_path)
        elif change.op in _REMOVING:
            self._remove(change, path)
        elif change.rescan:
            self._add(path, _Node(change.ino))
        elif change.op == "link":
            self._add(path, _Node(change.ino, self._types.get(change.ino, 0)))
        elif change.op in _MADE_TYPES or change.op == "mknod":
            self._types[change.ino] = _MADE_TYPES.get(change.op) or stat.S_IFMT(change.details["mode"]) or stat.S_IFREG
            self._add(path, _Node(change.ino, self._types[change.ino]))

    def _remove(self, change: Change, path: PurePosixPath) -> None:
        node = self._take(path, change.ino)
        assert node is None or change.op != "rmdir" or not node.entries, f"it still has {sorted(node.entries)}"
        if self._top.is_relative_to(path) and path.is_absolute():
            self._above.clear()

    def _rename(self, change: Change, path: PurePosixPath, new_path: PurePosixPath) -> None:
        flags = change.details.get("flags", 0)
        if path.is_absolute() and self._top.is_relative_to(path):
            self._top = new_path / self._top.relative_to(path)
            return
        moved, replaced = self._take(path, change.ino), self._take(new_path)
        self._arrive(change, moved, path, new_path, change.ino)
        if flags == EXCHANGE or (moved and replaced and moved.ino == replaced.ino):  # two links of a file both stay
            self._arrive(change, replaced, new_path, path)
        elif flags & WHITEOUT:
            self._add(path, _Node())

    def _arrive(self, change: Change, node: _Node | None, old: PurePosixPath, new: PurePosixPath, ino: int = 0) -> None:
        assert change.rescan or self._has(old) or not self._has(new), f"{new} comes from outside, but `rescan` is not set"
        self._add(new, node or _Node(ino))

    def _has(self, path: PurePosixPath) -> bool:
        return path.is_relative_to(self._top) and not path.is_relative_to(_TRASH)

    def _find(self, path: PurePosixPath) -> tuple[dict[str, _Node] | None, str]:
        """Return the entries of a path's directory, or None if that is outside or in a gap, and the path's name there."""
        if not self._has(path):
            return None, ""
        *directories, name = _TOP, *path.relative_to(self._top).parts
        entries = self._above
        for directory in directories:
            assert directory in entries, f"the directory {directory or self._top} is missing"
            if not entries[directory].type:
                return None, ""
            entries = entries[directory].entries
        return entries, name

    def _add(self, path: PurePosixPath, node: _Node) -> None:
        entries, name = self._find(path)
        if entries is not None:
            assert name not in entries, f"{path} exists"
            entries[name] = node

    def _take(self, path: PurePosixPath, ino: int = 0) -> _Node | None:
        """Remove a name, and return its node if that is known. With `ino`, the name must exist and have this inode."""
        entries, name = self._find(path)
        if entries is None:
            return None
        node = entries.pop(name, None)
        assert not ino or (node is not None and node.ino in (ino, 0)), f"it is {node and node.ino}, not the inode {ino}"
        return node

    def compare(self, top: Path, is_ignored: Callable[[str], bool] = lambda _: False) -> Counter[str]:
        """Require that the tree equals that at `top` on a mount, and fill its gaps from there. Nothing may change meanwhile.

        Returns how many names were `checked`, and how many were `looked up`.
        """
        counts: Counter[str] = Counter()

        def differences(node: _Node, path: Path, is_in_gap: bool) -> Iterator[str]:
            info = path.lstat()
            ino, file_type = info.st_ino, stat.S_IFMT(info.st_mode)
            if node.ino not in (0, ino) or node.type not in (0, file_type):
                yield f"{path} is inode {node.ino} of type {node.type:#o}, not {ino} of type {file_type:#o}"
            names = {name for name in os.listdir(path) if not is_ignored(name)} if file_type == stat.S_IFDIR else set()
            if not node.type:
                is_in_gap, node.entries = True, {name: _Node() for name in names}
            counts["looked up" if is_in_gap else "checked"] += 1
            node.ino, node.type, self._types[ino] = ino, file_type, file_type
            for name in sorted(names | node.entries.keys()):
                if name not in node.entries:
                    yield f"{path / name} is missing"
                elif name in names:
                    yield from differences(node.entries[name], path / name, is_in_gap)
                elif not is_ignored(name):
                    yield f"{path / name} should not exist"

        lines = list(differences(self._above[_TOP], top, False)) if self._above else [f"{top} is missing"]
        assert not lines, "\n  ".join(["the rebuilt tree differs from the volume:", *lines[:20]])
        return counts
