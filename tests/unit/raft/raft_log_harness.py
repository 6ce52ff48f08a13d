"""Helpers for a Raft log on an in-memory disk, with segments so small that a few entries fill one."""

from __future__ import annotations

import copy
import random
import uuid
from collections.abc import Callable, Iterator

from keelfs.raft import membership as members
from keelfs.raft.log.identity import NodeIdentity
from keelfs.raft.log.raft_log import RaftLog, RaftLogOptions
from keelfs.raft.log.record import DATA, MEMBERSHIP, LogEntry
from keelfs.raft.log.segment import FIRST_RECORD
from keelfs.raft.log.wal import WalOptions
from keelfs.raft.membership import Member, Membership
from tests.kit.servers.faulty_disk import Fault, FaultyDisk, InlineHousekeeper, PowerLoss

DIRECTORY = "/node"
IDENTITY = NodeIdentity(str(uuid.UUID(int=1)), str(uuid.UUID(int=2)))
WAL = WalOptions(segment_bytes=FIRST_RECORD + 512, first_segment_bytes=FIRST_RECORD + 512)
OPTIONS = RaftLogOptions(wal=WAL, tail_bytes=2000, retain_bytes=0)


def opened(
    disk: FaultyDisk, state_index: int = 0, options: RaftLogOptions = OPTIONS, identity: NodeIdentity = IDENTITY
) -> RaftLog:
    return RaftLog.open(
        DIRECTORY, options, disk=disk, identity=identity, state_index=state_index, housekeeper=InlineHousekeeper()
    )


def member(name: str, number: int = 7, *, voter: bool = True) -> Member:
    return Member(name, str(uuid.UUID(int=number)), f"{name}:1", f"{name}:2", f"{name}:3", voter)


def membership(*names: str, index: int = 0) -> Membership:
    return Membership(tuple(member(name, number) for number, name in enumerate(names)), index)


def entry(index: int, term: int = 1, size: int = 40) -> LogEntry:
    return LogEntry(index, term, (b"%d/%d." % (index, term) * size)[:size], DATA)


def change(index: int, term: int, *names: str) -> LogEntry:
    """An entry that sets the members."""
    return LogEntry(index, term, members.encode(membership(*names)), MEMBERSHIP)


def add(raft_log: RaftLog, *entries: LogEntry) -> None:
    """Append and sync one by one."""
    for log_entry in entries:
        raft_log.append([log_entry])
        raft_log.sync()


def fill(raft_log: RaftLog, count: int, size: int = 40) -> None:
    for _ in range(count):
        add(raft_log, entry(raft_log.last_index + 1, raft_log.term, size))


def contents(raft_log: RaftLog) -> list[LogEntry]:
    entries: list[LogEntry] = []
    while batch := raft_log.entries(raft_log.first_index + len(entries), 1000):
        entries += batch
    return entries


def power_losses(make: Callable[[], FaultyDisk], run: Callable[[FaultyDisk], object]) -> Iterator[tuple[str, FaultyDisk]]:
    """Call `run` once for each change that it makes to the disk, and cut the power at that change.

    Yields a description and a disk for several possible states after each power loss, and for the state that a killed process
    would leave.
    """
    change_number = 0
    while True:
        change_number += 1
        disk = make()
        disk.plan(change_number, Fault.POWER)
        try:
            run(disk)
        except PowerLoss:
            for seed in range(6):
                yield f"power loss at change {change_number}, reboot {seed}", copy.deepcopy(disk).rebooted(random.Random(seed))
            yield f"killed at change {change_number}", disk.killed()
        else:
            assert change_number > 1, "nothing was written"
            return
