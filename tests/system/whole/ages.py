"""What the model knows beyond its local files: what the servers' clocks have shown, and what has happened to each inode.

A run consists of *eras*. One ends when the servers skip some time, or when their time of day jumps. The ctime that Linux has
given a file of the model tells its era. Each age that a rule names ends in the middle of a skip, so the machine's speed
decides nothing.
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
#: Half of it is longer than a step may take.
SKIP_NS: Final = 900 * 10**9


class Era(NamedTuple):
    """`start_ns`: by the machine's clock. `skipped_ns`: the sum of all skips so far. `wrong_ns`: the time of day's error."""

    start_ns: int
    skipped_ns: int = 0
    wrong_ns: int = 0


@dataclass(slots=True)
class Notes:
    """On one inode of the model. `moved`: the era in which the directory got another parent. `former_ctimes`: for a ctime that
    the expiry of another name has set in the model, the one that the real file keeps. `events` are only for the summary."""

    policy: str = ""
    moved: int | None = None
    is_read: bool = False
    former_ctimes: dict[int, int] = field(default_factory=dict)
    events: set[str] = field(default_factory=set)


class Ages:
    """Must be closed. `events`: when each kind last happened to a volume, by the machine's clock."""

    def __init__(self) -> None:
        self.eras = [Era(time.time_ns())]
        self.events: dict[tuple[str, str], int] = {}
        self._notes: dict[int, Notes] = {}
        self._pins: dict[int, int] = {}  # descriptors, so that Linux does not reuse the inodes' numbers

    def close(self) -> None:
        while self._pins:
            os.close(self._pins.popitem()[1])

    def of(self, path: Path) -> Notes:
        """The notes, for reading."""
        return self._notes.get(path.lstat().st_ino) or Notes()

    def note(self, path: Path) -> Notes:
        """The notes, for changing."""
        for gone in [ino for ino, fd in self._pins.items() if not os.fstat(fd).st_nlink]:
            os.close(self._pins.pop(gone))
            del self._notes[gone]
        if (ino := path.lstat().st_ino) not in self._notes:
            self._notes[ino], self._pins[ino] = Notes(), os.open(path, os.O_PATH | os.O_NOFOLLOW)
        return self._notes[ino]

    def happened(self, event: str, *volumes: str) -> None:
        self.events |= {(volume, event): time.time_ns() for volume in volumes}

    def ctime_ns(self, path: Path) -> int:
        found = path.lstat().st_ctime_ns
        return self.of(path).former_ctimes.get(found, found)

    def era_at(self, time_ns: int) -> int:
        return bisect.bisect(self.eras, time_ns, key=lambda era: era.start_ns) - 1

    def begin_era(self, skip_ns: int, wrong_ns: int) -> Era:
        self.eras.append(Era(time.time_ns(), self.eras[-1].skipped_ns + skip_ns, wrong_ns))
        let_pass(0.03, "Linux stamps files with a clock that lags by a tick")
        return self.eras[-1]

    def after_skips(self) -> list[int]:
        """The eras that began with a skip."""
        return [at for at in range(1, len(self.eras)) if self.eras[at].skipped_ns > self.eras[at - 1].skipped_ns]

    def now_ns(self) -> int:
        """What the servers' clocks show while they are right."""
        return time.time_ns() + self.eras[-1].skipped_ns

    def age_s(self, era: int) -> int:
        """An age that all changes before this era have, and no later ones. The era must have begun with a skip."""
        return (self.now_ns() - self.eras[era].start_ns - self.eras[era].skipped_ns + SKIP_NS // 2) // 10**9
