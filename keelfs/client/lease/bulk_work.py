"""Recognizes *bulk work*: many files that are created in a row, without a pause, in one tree (docs/concepts/leases.md).

Only bulk work may be written back, because a crash loses what is not written back yet. A job's few files must not be mistaken
for it, even while another program unpacks an archive in the next directory.

The files may come from any programs, as in a shell loop. A directory's *tree* then consists of the directory and the
subdirectories that this mount has made below it. Each of its subdirectories begins a *branch*.

If they come from one process, as with rsync, its trees include the directories that existed before. Jobs may be using those, so
the work of other processes there is not bulk work. Neither is that of a thread with few of the files: a job may save a
checkpoint while another of its threads copies a tree.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from keelfs.base.bounded import Recent
from keelfs.base.processes import THREAD, ProcessCache
from keelfs.core.footprint import LEASED_DEPTH_MAX

BULK_FILES: Final = 128
#: One branch counts for at most this many of them. Otherwise bulk work would spread to all directories above it.
BRANCH_FILES: Final = 32
#: BRANCH_FILES make a directory one of a process's trees, and a subdirectory counts for at most this many of them. So here too
#: it takes four branches, and bulk work in fewer does not spread to the checkpoints beside them.
SUBDIRECTORY_FILES: Final = 8
#: A program pauses if it takes longer than this to create its next file. Its waits for the mount do not count.
PAUSE_S: Final = 0.2
#: For this long after its creation, writing a file is not a pause.
WRITING_S: Final = 1.0
#: Bulk work that goes on within this time, as after a hiccup of a busy machine, still has its tree.
RESUMES_S: Final = 1.0
#: A thread takes part in its process's bulk work once it has created this part of BRANCH_FILES, and of the busiest thread's
#: files. The threads of a pool, as in rclone, have similar numbers, although each may be idle for seconds.
THREAD_PART: Final = 0.25
#: The threads' numbers are halved whenever their process has created this many files, so that old work fades.
_HALVING_FILES: Final = 512
_LEVELS_MAX: Final = 16
_TREES_MAX: Final = 20_000
_NEW_FILES_MAX: Final = 1024
_PROCESSES_MAX: Final = 1024
_SHARES_MAX: Final = 1024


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


@dataclass(slots=True, eq=False)
class _Process:
    """The current series of creates by one process.

    `shares` has BRANCH_FILES for each of its trees, and what those count for in the directories above. `others` has what its
    latest files in a row count for outside these trees. So checkpoints do not add up while another thread does bulk work.
    """

    missing: int = 0  # how many more files it takes to begin or resume bulk work
    shares: Counter[int] = field(default_factory=Counter)
    others: Counter[int] = field(default_factory=Counter)
    inside: int | None = None  # the last directory that was found in one of its trees
    active_s: float = -math.inf
    others_s: float = -math.inf  # when it was last active outside its trees
    bulk_s: float = -math.inf  # the time of the last create that was bulk work
    creates: int = 0
    by_thread: dict[int, int] = field(default_factory=dict)

    def note_request(self, now_s: float) -> None:
        is_paused = now_s > self.active_s + PAUSE_S
        if (is_paused and now_s > self.bulk_s + RESUMES_S) or len(self.shares) + len(self.others) > _SHARES_MAX:
            self.missing, self.shares, self.others, self.inside = BULK_FILES, Counter(), Counter(), None
            self.by_thread.clear()
        elif is_paused:
            self.missing = BRANCH_FILES
        if now_s > self.others_s + PAUSE_S:
            self.others.clear()

    def count(self, thread: int) -> None:
        self.missing = max(self.missing - 1, 0)
        self.creates += 1
        if not self.creates % _HALVING_FILES:
            self.by_thread = {other: files // 2 for other, files in self.by_thread.items() if files > 1}
        self.by_thread[thread] = self.by_thread.get(thread, 0) + 1

    def is_at_work(self, thread: int) -> bool:
        """Return whether the process does bulk work, and a thread takes part in it."""
        return not self.missing and self.by_thread.get(thread, 0) >= THREAD_PART * max((BRANCH_FILES, *self.by_thread.values()))

    def count_outside(self, path: list[int]) -> None:
        """Count a create outside the process's trees. `path` has its directory and the ancestors."""
        for level, directory in enumerate(path):
            self.others[directory] += 1
            if (share := self.shares[directory] + self.others[directory]) >= BRANCH_FILES:
                self._add_tree(path[level:])
            if share > SUBDIRECTORY_FILES:
                break

    def _add_tree(self, path: list[int]) -> None:
        self.others.clear()
        for level, directory in enumerate(path):
            counts_above = directory in self.shares
            self.shares[directory] += SUBDIRECTORY_FILES if level else BRANCH_FILES
            if counts_above:
                break

    def note_active(self, now_s: float, *, is_inside: bool) -> None:
        self.active_s = now_s
        if not is_inside:
            self.others_s = now_s


class BulkWork:
    """Follows the creates of one mount.

    `clock` returns monotonic seconds, and `parent_of` the parent of a directory, or 0. The *caller* is the process of THREAD.
    """

    def __init__(self, clock: Callable[[], float], parent_of: Callable[[int], int]) -> None:
        self._clock = clock
        self._parent_of = parent_of
        self._trees: Recent[int, _Tree] = Recent(_TREES_MAX)
        self._last_directory = 0  # of the last create
        self._last_process: _Process | None = None
        self._threads = ProcessCache()
        self._processes: Recent[int, _Process] = Recent(_PROCESSES_MAX)
        # With the time of their creation, their process, and whether they are in one of its trees.
        self._new_files: Recent[int, tuple[_Tree, float, _Process | None, bool]] = Recent(_NEW_FILES_MAX)

    def covers(self, directory: int) -> bool:
        """Return whether the caller's changes in a directory are bulk work. Call `note_request` first."""
        return self.covers_all_programs(directory) or self.covers_process(directory)

    def covers_all_programs(self, directory: int) -> bool:
        """Return whether the changes in a directory are bulk work, whoever makes them."""
        tree = self._trees.get(directory)
        return (tree.creates if tree is not None else 0) >= BULK_FILES or self.has_made(directory)

    def covers_process(self, directory: int) -> bool:
        """Return whether a directory is in a tree in which the caller does bulk work."""
        process = self._processes.get(self._caller())
        return process is not None and process.is_at_work(THREAD.get()) and self._is_inside(process, directory)

    def covers_only_process(self, directory: int) -> bool:
        """Return whether the caller's changes in a directory are bulk work, but those of other programs are not."""
        return self.covers_process(directory) and not self.covers_all_programs(directory)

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
        if (process := self._last_process) is not None and not process.missing:
            process.active_s = min(process.active_s + now_s - recalled_s, now_s)

    def note_request(self, directory: int) -> None:
        """Record that the caller asks for a change of names in a directory, perhaps after a pause.

        With 0 as the directory, only the caller's own series is checked for a pause.
        """
        now_s = self._clock()
        if (process := self._processes.get(self._caller())) is not None:
            process.note_request(now_s)
        if (innermost := self._trees.get(directory)) is None:
            return
        for tree in (innermost, *innermost.above):
            if now_s > tree.active_s + PAUSE_S:
                tree.start_over(now_s)

    def note_created(self, directory: int, ino: int, *, is_directory: bool) -> None:
        """Record that the caller has been told of its new file."""
        now_s, branch = self._clock(), 0
        if (innermost := self._trees.get(directory)) is None:
            self._trees.put(directory, innermost := _Tree(directory, began_s=now_s))
        trees, self._last_directory = (innermost, *innermost.above), directory
        for tree in trees:
            tree.count(branch, now_s)
            branch = tree.ino
        self._last_process, is_inside = self._count_for_caller(directory, now_s)
        if is_directory:
            self._trees.put(ino, _Tree(ino, trees[:_LEVELS_MAX], made_s=now_s, began_s=now_s))
        else:
            self._new_files.put(ino, (innermost, now_s, self._last_process, is_inside))

    def note_changed(self, ino: int) -> None:
        """Record that a change of a file's data or attributes has been answered."""
        if (new_file := self._new_files.peek(ino)) is None:
            return
        (innermost, created_s, process, is_inside), now_s = new_file, self._clock()
        if now_s < created_s + WRITING_S:
            for tree in (innermost, *innermost.above):
                tree.active_s = now_s
            if process is not None:
                process.note_active(now_s, is_inside=is_inside)

    def _caller(self) -> int:
        """Return the caller's ID, or 0 if the mount cannot see it."""
        return self._threads.of(THREAD.get(), self._clock()).pid

    def _count_for_caller(self, directory: int, now_s: float) -> tuple[_Process | None, bool]:
        """Count a create for the caller. Return its series, and whether the directory is in one of its trees."""
        if not (pid := self._caller()):
            return None, False
        if (process := self._processes.get(pid)) is None:
            self._processes.put(pid, process := _Process(BULK_FILES))
        process.count(THREAD.get())
        if not (is_inside := self._is_inside(process, directory)):
            process.count_outside(self._path(directory))
        elif not process.missing:
            process.bulk_s = now_s
        process.note_active(now_s, is_inside=is_inside)
        return process, is_inside

    def _is_inside(self, process: _Process, directory: int) -> bool:
        shares = process.shares
        if shares and directory != process.inside and any(shares[ino] >= BRANCH_FILES for ino in self._path(directory)):
            process.inside = directory
        return directory == process.inside

    def _path(self, directory: int) -> list[int]:
        """Return a directory and its known ancestors."""
        path: list[int] = []
        while directory and len(path) <= LEASED_DEPTH_MAX:  # outdated parents may form a cycle
            path.append(directory)
            directory = self._parent_of(directory)
        return path
