"""Divides the check of a volume's objects into steps that a later run need not repeat: the listing, and batches of reads."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import islice, starmap
from typing import Final

from keelfs.admin.fsck import objects, references
from keelfs.admin.fsck.elsewhere import Elsewhere
from keelfs.admin.fsck.findings import Findings
from keelfs.admin.fsck.objects import Fault
from keelfs.admin.fsck.slice_table import SliceTable
from keelfs.base.part import Part
from keelfs.base.saved_steps import SavedSteps
from keelfs.objects.object_store import ObjectStore
from keelfs.objects.volume_settings import VolumeSettings

#: Of one volume's objects. Each takes memory, and a wrong store has as many as there are files.
FAULTS_MAX: Final = 500_000
STEP_SLICES: Final = 1 << 13
#: The fields of Findings to which a step adds.
_SUMS: Final = ("objects", "object_bytes", "read_bytes", "strays", "archived", "unread", "remarks", "trouble")

_Advance = Callable[[int, int], None]


@dataclass(frozen=True, slots=True)
class ObjectSteps:
    """The methods add to `faults`, `findings` and `other.found`. They raise ObjectStoreError and ClientError."""

    steps: SavedSteps
    volume: int
    store: ObjectStore
    other: Elsewhere
    table: SliceTable
    findings: Findings
    faults: list[Fault] = field(default_factory=list)

    @property
    def _listing(self) -> str:
        return f"listing-{self.volume}"

    def compare_listing(self, settings: VolumeSettings, advance: _Advance, *, follows_references: bool) -> None:
        def work(own: Findings) -> Iterator[Fault]:
            yield from (fault for fault in objects.listed(self.store, self.table, own, advance) if not self.other.has(fault))
            if follows_references:
                yield from references.followed(settings, self.table, own)

        self._run(self._listing, work)

    def read(self, verify: objects.Verify, digests_of: Callable[[int], bytes], part: Part, advance: _Advance) -> None:
        table, why_bad = self.table, partial(self.other.why_bad, self.store, verify)
        known, self.other.found = {fault.key for fault in self.faults}, 0  # the reads count the same objects again

        def owned(rows: range) -> Iterator[int]:
            return (row for row in rows if part.owns(table.number[row].to_bytes(8)))

        every = range(len(table))
        total = sum(table.size[row] for row in owned(every))
        for first in every[::STEP_SLICES]:
            step, rows = f"reading-{self.volume}-{first}", list(owned(every[first : first + STEP_SLICES]))
            if self.steps.has(step):
                advance(sum(table.size[row] for row in rows), total)
            self._run(step, partial(objects.read, why_bad, table, rows, digests_of, known, lambda size: advance(size, total)))

    def _run(self, step: str, work: Callable[[Findings], Iterable[Fault]]) -> None:
        found_before, remaining = self.other.found, FAULTS_MAX - len(self.faults)
        if self.steps.has(step):
            faults, found, sums = self.steps.load(step)
        else:
            faults = list(islice(work(own := Findings()), remaining))
            found, sums = self.other.found - found_before, [getattr(own, name) for name in _SUMS]
            is_whole = not (own.trouble or self.other.trouble or len(faults) == remaining)
            if is_whole and (step == self._listing or self.steps.has(self._listing)):  # reads skip the listing's faults
                self.steps.save(step, [faults, found, sums])
        self.faults.extend(starmap(Fault, faults[:remaining]))
        self.other.found = found_before + found
        for name, value in zip(_SUMS, sums, strict=True):
            setattr(self.findings, name, getattr(self.findings, name) + value)
