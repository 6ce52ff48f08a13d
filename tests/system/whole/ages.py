"""The model's state beyond its local files: the history of the servers' clocks, and the history of each inode.

A run consists of *eras*. An era ends when the servers skip some time, or when their time of day jumps. The ctime that Linux has
given a file of the model identifies its era. The cutoff of every age in a rule falls in the middle of a skip, so the outcome
does not depend on the machine's speed.
"""

from __future__ import annotations

import bisect
import os
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from tests.kit.waiting import let_pass

DAY_NS: Final = 86_400 * 10**9
#: The length of a skip. Half of it is longer than a step may take.
SKIP_NS: Final = 900 * 10**9


class Era(NamedTuple):
    """A period without a skip or jump of the servers' clocks.

    It begins at `start_ns` on the machine's clock. `skipped_ns` is the sum of all skips so far, and `wrong_ns` is the error of
    the time of day.
    """

    start_ns: int
    skipped_ns: int = 0
    wrong_ns: int = 0


@dataclass(slots=True)
class Notes:
    """The history of one inode of the model.

    `moved` is the era in which the directory moved to another parent. When a hard link expires, Linux changes the ctime in the
    model but the real file keeps its own, so `former_ctimes` maps the new ctime to the old. `events` is only used for the
    summary.
    """

    policy: str = ""
    has_quota: bool = False
    moved: int | None = None
    is_read: bool = False
    former_ctimes: dict[int, int] = field(default_factory=dict)
    events: set[str] = field(default_factory=set)


class Ages:
    """The eras of a run and the notes on its inodes. It must be closed.

    `events` maps (volume, event) to the time of the event's last occurrence on the machine's clock.
    """

    def __init__(self) -> None:
        self.eras = [Era(time.time_ns())]
        self.events: dict[tuple[str, str], int] = {}
        self._notes: dict[int, Notes] = {}
        self._pins: dict[int, int] = {}  # descriptors, so that Linux does not reuse the inodes' numbers

    def close(self) -> None:
        while self._pins:
            os.close(self._pins.popitem()[1])

    def of(self, path: Path) -> Notes:
        """Return the notes on a path's inode, for reading only."""
        return self._notes.get(path.lstat().st_ino) or Notes()

    def note(self, path: Path) -> Notes:
        """Return the notes on a path's inode for modification, creating them if necessary."""
        for deleted_ino in [ino for ino, fd in self._pins.items() if not os.fstat(fd).st_nlink]:
            os.close(self._pins.pop(deleted_ino))
            del self._notes[deleted_ino]
        if (ino := path.lstat().st_ino) not in self._notes:
            self._notes[ino], self._pins[ino] = Notes(), os.open(path, os.O_PATH | os.O_NOFOLLOW)
        return self._notes[ino]

    def record_event(self, event: str, *volumes: str) -> None:
        self.events |= {(volume, event): time.time_ns() for volume in volumes}

    def ctime_ns(self, path: Path) -> int:
        ctime_ns = path.lstat().st_ctime_ns
        return self.of(path).former_ctimes.get(ctime_ns, ctime_ns)

    def era_at(self, time_ns: int) -> int:
        return bisect.bisect(self.eras, time_ns, key=lambda era: era.start_ns) - 1

    def begin_era(self, skip_ns: int, wrong_ns: int) -> Era:
        self.eras.append(Era(time.time_ns(), self.eras[-1].skipped_ns + skip_ns, wrong_ns))
        let_pass(0.03, "Linux stamps files with a clock that lags by a tick")
        return self.eras[-1]

    def after_skips(self) -> list[int]:
        """Return the numbers of the eras that began with a skip."""
        return [era for era in range(1, len(self.eras)) if self.eras[era].skipped_ns > self.eras[era - 1].skipped_ns]

    def now_ns(self) -> int:
        """Return the servers' time of day, without the error of a jump."""
        return time.time_ns() + self.eras[-1].skipped_ns

    def age_s(self, era: int) -> int:
        """Return an age that all changes before `era` have reached, and no later change has.

        The era must have begun with a skip.
        """
        return (self.now_ns() - self.eras[era].start_ns - self.eras[era].skipped_ns + SKIP_NS // 2) // 10**9
