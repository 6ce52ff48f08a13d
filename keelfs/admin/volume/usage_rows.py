"""Aggregates the cells of a scan into the rows that `keelfs usage` and the dashboard show."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum

from keelfs.base.owner_names import GROUPS, USERS
from keelfs.core.lifecycle.usage_terms import AGES_DAYS, OUTSIDE_BUCKET
from keelfs.protos import scan_pb2


class UsageBy(StrEnum):
    USER = "user"
    GROUP = "group"
    DIRECTORY = "directory"
    AGE = "age"
    CLASS = "class"

    @property
    def grouping(self) -> scan_pb2.Grouping.ValueType:
        """The grouping to request from the servers. Age and class need none, because every cell has both."""
        return (
            scan_pb2.GROUPING_TOTAL
            if self in (UsageBy.AGE, UsageBy.CLASS)
            else scan_pb2.Grouping.Value(f"GROUPING_{self.name}")
        )


@dataclass(slots=True)
class UsageRow:
    """One row of a usage table. `id` is a user or group ID. `size` is in bytes, and excludes data outside the bucket."""

    name: str
    id: int | None = None
    size: int = 0
    files: int = 0
    cost: float = 0.0
    by_age: Counter[int] = field(default_factory=Counter)
    by_part: Counter[str] = field(default_factory=Counter)

    def add(self, cell: scan_pb2.UsageCell) -> None:
        self.size += 0 if cell.part in OUTSIDE_BUCKET else cell.bytes
        self.files += cell.files
        self.cost += cell.cost
        self.by_age[cell.unused_days] += cell.bytes
        self.by_part[cell.part] += cell.bytes

    def unused(self, days: int) -> int:
        """Return the bytes that have not been used for at least `days`, which must be one of AGES_DAYS."""
        return sum(size for age, size in self.by_age.items() if age >= days)


def total(cells: Iterable[scan_pb2.UsageCell], name: str = "total") -> UsageRow:
    row = UsageRow(name)
    for cell in cells:
        row.add(cell)
    return row


def rows(cells: list[scan_pb2.UsageCell], by: UsageBy) -> list[UsageRow]:
    """Group the cells into rows. Rows by age are in age order; all others are sorted by descending size."""
    if by is UsageBy.AGE:
        return [total((cell for cell in cells if cell.unused_days == days), name) for days, name in AGES_DAYS.items()]
    by_name: dict[str, UsageRow] = {}
    for cell in cells:
        name = cell.storage_class if by is UsageBy.CLASS else os.fsdecode(cell.name)
        by_name.setdefault(name, UsageRow(name)).add(cell)
    sorted_rows = sorted(by_name.values(), key=lambda row: (-row.size, row.name))
    for row in sorted_rows:
        if row.name and by in (UsageBy.USER, UsageBy.GROUP):
            row.id = int(row.name)
            row.name = (USERS if by is UsageBy.USER else GROUPS).name(row.id)
    return sorted_rows
