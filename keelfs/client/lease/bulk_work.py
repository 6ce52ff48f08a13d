"""Recognizes *bulk work*: many files that are created in a row, without a pause, in one tree (docs/concepts/leases.md).

Only bulk work may be written back, because a crash loses what is not written back yet. A job's few files must not be mistaken
for it, even while another program unpacks an archive in the next directory.

A directory's *tree* consists of the directory and the subdirectories that this mount has made below it. Each of its
subdirectories begins a *branch*.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from keelfs.base.bounded import Recent

BULK_FILES: Final = 128
#: One branch counts for at most this many of them. Otherwise bulk work would spread to all directories above it.
BRANCH_FILES: Final = 32
#: A program pauses if it takes longer than this to create its next file. Its waits for the mount do not count.
PAUSE_S: Final = 0.2
#: For this long after its creation, writing a file is not a pause.
WRITING_S: Final = 1.0
#: Bulk work that goes on within this time, as after a hiccup of a busy machine, still has its tree.
RESUMES_S: Final = 1.0
_LEVELS_MAX: Final = 16
_TREES_MAX: Final = 20_000
_NEW_FILES_MAX: Final = 1024


@dataclass(slots=True, eq=False)
class _Tree:
    """The current series of creates in a tree. `above` has the trees that contain it, the innermost first."""

    ino: int
    above: tuple[_Tree, ...] = ()
    made_s: float = -math.inf
    began_s: float = -math.inf
    active_s: float = -math.inf
    bulk_s: float = -math.inf  # the time of the last create that was bulk work
    creates: int = 0
    by_branch: dict[int, int] = field(default_factory=dict)
    last_branch: int = 0

    def start_over(self, now_s: float) -> None:
        self.creates = 0
        self.by_branch.clear()
        if now_s > self.bulk_s + RESUMES_S:
            self.began_s = now_s

    def count(self, branch: int, now_s: float) -> None:
        """Count a create in a branch, or with 0 in the directory itself."""
        self.active_s = now_s
        if not branch or self.creates >= BULK_FILES or now_s < self.bulk_s + RESUMES_S:
            self.creates += 1
        elif (share := self.by_branch.get(branch, 0)) < BRANCH_FILES:
            self.by_branch[branch] = share + 1
            self.creates += 1
        elif branch != self.last_branch:
            # This branch's work goes on, so the creates in between were another program's. It would hide their pauses.
            self.start_over(now_s)
        self.last_branch = branch
        if self.creates >= BULK_FILES:
            self.bulk_s = now_s


class BulkWork:
    """Follows the creates of one mount. `clock` returns monotonic seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._trees: Recent[int, _Tree] = Recent(_TREES_MAX)
        self._new_files: Recent[int, tuple[_Tree, float]] = Recent(_NEW_FILES_MAX)  # with the time of their creation
        self._last_directory = 0  # of the last create

    def covers(self, directory: int) -> bool:
        """Return whether bulk work is going on in a directory. Call `note_request` first."""
        tree = self._trees.get(directory)
        return (tree.creates if tree is not None else 0) >= BULK_FILES or self.has_made(directory)

    def has_made(self, directory: int) -> bool:
        """Return whether a directory was made by bulk work that is still going on."""
        if (tree := self._trees.get(directory)) is None:
            return False
        for parent in tree.above:
            if tree.made_s < parent.began_s:
                break
            if parent.creates >= BULK_FILES:
                return True
            tree = parent
        return False

    def note_written_back(self, directory: int, recalled_s: float) -> None:
        """Record that the write-back for a directory's recall is over. Programs have waited for it, so it was no pause.

        That includes a program in a subdirectory, whose paths lead through the directory. It helps no tree to become bulk work.
        """
        now_s = self._clock()
        innermost = filter(None, map(self._trees.peek, (directory, self._last_directory)))
        for tree in {tree for inner in innermost for tree in (inner, *inner.above) if tree.creates >= BULK_FILES}:
            tree.active_s = min(tree.active_s + now_s - recalled_s, now_s)

    def note_request(self, directory: int) -> None:
        """Record that a program asks for a change of names in a directory, perhaps after a pause."""
        if (innermost := self._trees.get(directory)) is None:
            return
        now_s = self._clock()
        for tree in (innermost, *innermost.above):
            if now_s > tree.active_s + PAUSE_S:
                tree.start_over(now_s)

    def note_created(self, directory: int, ino: int, *, is_directory: bool) -> None:
        """Record that a program has been told of its new file."""
        now_s, branch = self._clock(), 0
        if (innermost := self._trees.get(directory)) is None:
            self._trees.put(directory, innermost := _Tree(directory, began_s=now_s))
        trees, self._last_directory = (innermost, *innermost.above), directory
        for tree in trees:
            tree.count(branch, now_s)
            branch = tree.ino
        if is_directory:
            self._trees.put(ino, _Tree(ino, trees[:_LEVELS_MAX], made_s=now_s, began_s=now_s))
        else:
            self._new_files.put(ino, (innermost, now_s))

    def note_changed(self, ino: int) -> None:
        """Record that a change of a file's data or attributes has been answered."""
        if (new_file := self._new_files.peek(ino)) is None:
            return
        (innermost, created_s), now_s = new_file, self._clock()
        if now_s < created_s + WRITING_S:
            for tree in (innermost, *innermost.above):
                tree.active_s = now_s
