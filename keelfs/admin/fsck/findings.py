"""The findings of a check and the results of repairs: for people, as JSON, and as an exit code.

Metadata findings are numbered as in docs/internals/invariants.md (I1, ...), objects as in docs/reference/fsck.md (O1, ...).
Exit codes are those of
fsck(8).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field, fields
from typing import Any, Final

from keelfs.base.exit_codes import FsckExitCode

#: This many findings of each number are kept in full; the rest is counted.
SHOWN_MAX: Final = 1000


@dataclass(frozen=True, slots=True)
class Finding:
    number: str
    text: str
    paths: tuple[str, ...] = ()  # of the files that it concerns


@dataclass(slots=True)
class Findings:
    """The findings and results of one run."""

    index: int = 0  # of the state that was checked
    inodes: int = 0
    objects: int = 0
    object_bytes: int = 0
    read_bytes: int = 0
    strays: int = 0  # objects that no slice names
    archived: int = 0  # objects in archive classes
    unread: int = 0  # objects that --deep could not read, because they are archived
    found: list[Finding] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    left: Counter[str] = field(default_factory=Counter)  # what a repair leaves, by number
    planned: int = 0  # keys that a repair would change
    repaired: int = 0  # things that were changed
    losses: list[str] = field(default_factory=list)
    remarks: list[str] = field(default_factory=list)
    trouble: list[str] = field(default_factory=list)  # why something was not checked

    def add(self, number: str, text: str, paths: Iterable[str] = ()) -> None:
        self.counts[number] += 1
        if self.counts[number] <= SHOWN_MAX:
            self.found.append(Finding(number, text, tuple(paths)))

    def extend(self, other: Findings) -> None:
        """Add the findings of another Raft group. `index` stays that of the first."""
        for name in {one.name for one in fields(self)} - {"index"}:
            setattr(self, name, getattr(self, name) + getattr(other, name))

    @property
    def exit_code(self) -> FsckExitCode:
        code = FsckExitCode.REPAIRED if self.repaired else FsckExitCode.OK
        if self.left.total():
            code |= FsckExitCode.LEFT
        if self.trouble:
            code |= FsckExitCode.OPERATIONAL
        return code

    def describe(self) -> dict[str, Any]:
        """The findings as JSON (schema in docs/reference/fsck.md)."""
        return {
            "index": self.index,
            "inodes": self.inodes,
            "objects": self.objects,
            "object_bytes": self.object_bytes,
            "read_bytes": self.read_bytes,
            "strays": self.strays,
            "archived": self.archived,
            "unread": self.unread,
            "clean": not self.counts and not self.trouble,
            "counts": dict(sorted(self.counts.items())),
            "findings": [{"number": one.number, "text": one.text, "paths": list(one.paths)} for one in self.found],
            "repair": {
                "planned": self.planned,
                "repaired": self.repaired,
                "losses": self.losses,
                "remarks": self.remarks,
                "left": dict(sorted(self.left.items())),
            },
            "trouble": self.trouble,
            "exit_code": int(self.exit_code),
        }
