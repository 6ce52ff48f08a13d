"""Power losses, kills, full disks and failed syncs at random moments, against a model of what may be in the log.

The model has the entries that must survive, and those that may follow them. After every recovery, the log must contain exactly
the required entries plus a prefix of the optional ones, apart from those that were trimmed.
"""

from __future__ import annotations

import contextlib
import random
from dataclasses import dataclass, field

import pytest

from keelfs.raft.errors import Refused, Stopped
from keelfs.raft.log.record import LogEntry
from keelfs.raft.log.segment import FIRST_RECORD
from keelfs.raft.log.wal import Wal, WalOptions
from tests.kit.budget import Budget
from tests.kit.servers.faulty_disk import Fault, FaultyDisk, InlineHousekeeper, PowerLoss

DIRECTORY = "/wal"
OPTIONS = WalOptions(segment_bytes=FIRST_RECORD + 2048, first_segment_bytes=FIRST_RECORD + 1024)
LIVES = 6
STEPS = 25


@dataclass
class Model:
    required: list[LogEntry] = field(default_factory=list)  # all entries after `start`, including trimmed ones
    optional: list[LogEntry] = field(default_factory=list)
    trimmed: int = 0
    start: int = 0

    def check(self, wal: Wal) -> None:
        first = wal.first_index
        recovered = wal.read(first, wal.last_index) if wal.last_index >= first else []
        assert self.start < first <= max(self.trimmed, self.start) + 1
        required = self.required[first - self.start - 1 :]
        assert recovered[: len(required)] == required
        extra = recovered[len(required) :]
        assert extra == self.optional[: len(extra)]
        self.required += extra
        self.optional = []
        assert wal.last_index == self.start + len(self.required) == wal.durable_index


class Life:
    """The lifetime of one process, which opens the log and runs random operations until it finishes or a fault stops it."""

    def __init__(self, rng: random.Random, disk: FaultyDisk, model: Model) -> None:
        self.rng, self.disk, self.model = rng, disk, model
        self.wal = Wal.open(DIRECTORY, OPTIONS, disk=disk, housekeeper=InlineHousekeeper())
        model.check(self.wal)

    def run(self) -> None:
        steps = [self.append] * 12 + [self.trim] * 2 + [self.truncate]
        for _ in range(STEPS):
            self.rng.choice(steps)()
        if self.rng.random() < 0.5:
            self.wal.close()

    def append(self) -> None:
        rng, wal, model = self.rng, self.wal, self.model
        term = rng.randrange(1 << 30)
        sizes = [rng.choice((0, 5, 30, 300, 700)) for _ in range(rng.randint(1, 6))]
        batch = [LogEntry(wal.last_index + 1 + i, term, rng.randbytes(size)) for i, size in enumerate(sizes)]
        model.optional = batch
        wal.append(batch)
        try:
            wal.sync()
        except Refused:
            model.optional = []
            assert wal.last_index == wal.durable_index == model.start + len(model.required)
            return
        model.required, model.optional = model.required + batch, []

    def trim(self) -> None:
        index = self.rng.randint(self.wal.first_index - 1, self.wal.last_index)
        self.model.trimmed = max(self.model.trimmed, index)
        self.wal.trim(index)

    def truncate(self) -> None:
        wal, model = self.wal, self.model
        index = self.rng.randint(max(wal.first_index - 1, wal.last_index - 8), wal.last_index)
        prefix, suffix = model.required[: index - model.start], model.required[index - model.start :]
        model.required, model.optional = prefix, suffix
        model.trimmed = min(model.trimmed, index)
        try:
            wal.truncate_suffix(index)
        except Refused:
            model.required, model.optional = prefix + suffix, []
        else:
            model.optional = []


def simulate(seed: int) -> None:
    rng = random.Random(seed)
    disk, model = FaultyDisk(), Model()
    for _ in range(LIVES):
        fault = rng.choice((Fault.POWER, Fault.POWER, Fault.NO_SPACE, Fault.SYNC_FAILS))
        disk.plan(rng.randint(1, 60), fault, rng.random())
        with contextlib.suppress(PowerLoss, Stopped, OSError):
            Life(rng, disk, model).run()
        disk = disk.rebooted(rng) if rng.random() < 0.6 else disk.killed()
    Life(rng, disk, model)


@pytest.mark.full
@pytest.mark.budget(full_s=15)
def test_every_acknowledged_entry_survives_and_no_other_appears(budget: Budget) -> None:
    for seed in budget.seeds():
        simulate(seed)
