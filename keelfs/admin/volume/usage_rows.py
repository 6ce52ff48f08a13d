"""Sums the cells of a scan up into the rows that `keelfs usage` and the dashboard show."""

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
        """What to ask the servers for. Every cell has an age and a class anyway."""
        return (
            scan_pb2.GROUPING_TOTAL
            if self in (UsageBy.AGE, UsageBy.CLASS)
            else scan_pb2.Grouping.Value(f"GROUPING_{self.name}")
        )


@dataclass(slots=True)
class UsageRow:
    """`id`: of a user or group. `size` leaves out the parts that are not in the bucket."""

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
        """The bytes that nobody has used for so many days, which must be one of AGES_DAYS."""
        return sum(size for age, size in self.by_age.items() if age >= days)


def total(cells: Iterable[scan_pb2.UsageCell], name: str = "total") -> UsageRow:
    row = UsageRow(name)
    for cell in cells:
        row.add(cell)
    return row


def rows(cells: list[scan_pb2.UsageCell], by: UsageBy) -> list[UsageRow]:
    """The rows: ages in their order, and others with the largest first."""
    if by is UsageBy.AGE:
        return [total((cell for cell in cells if cell.unused_days == days), name) for days, name in AGES_DAYS.items()]
    named: dict[str, UsageRow] = {}
    for cell in cells:
        name = cell.storage_class if by is UsageBy.CLASS else os.fsdecode(cell.name)
        named.setdefault(name, UsageRow(name)).add(cell)
    found = sorted(named.values(), key=lambda row: (-row.size, row.name))
    for row in found:
        if row.name and by in (UsageBy.USER, UsageBy.GROUP):
            row.id = int(row.name)
            row.name = (USERS if by is UsageBy.USER else GROUPS).name(row.id)
    return found
