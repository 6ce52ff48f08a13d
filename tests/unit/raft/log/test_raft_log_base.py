"""The base file: its contents round-trip, and damage at any position is refused."""

from __future__ import annotations

import contextlib
import copy
import random
import uuid

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keelfs.raft.errors import LogCorrupt, Refused, Stopped
from keelfs.raft.log.base import FILE_NAME, BaseFile, Installation, LogBase
from keelfs.raft.log.reserve import Reserve
from keelfs.raft.membership import ADDRESS_MAX, MEMBERS_MAX, Member, Membership
from tests.kit.servers.faulty_disk import Fault, FaultyDisk, PowerLoss
from tests.unit.raft.raft_log_harness import DIRECTORY, membership

PATH = f"{DIRECTORY}/{FILE_NAME}"
INDEXES = st.integers(0, 2**63)
FULL = LogBase(membership("n1", index=4), Installation(90, 3, membership("n1", "n2", index=80)))


def opened(disk: FaultyDisk) -> BaseFile:
    return BaseFile(disk, DIRECTORY, Reserve(disk, DIRECTORY))


def members_of() -> st.SearchStrategy[Membership]:
    names = st.lists(st.sampled_from(["a", "b-1", "c" * 32, "n9"]), unique=True).map(sorted)
    return st.builds(
        lambda names, index, voter: Membership(
            tuple(Member(name, str(uuid.uuid5(uuid.NAMESPACE_DNS, name)), "h:1", "h:2", "h:3", voter) for name in names), index
        ),
        names,
        INDEXES,
        st.booleans(),
    )


@pytest.mark.full
@settings(deadline=None)
@given(members_of(), st.none() | st.builds(Installation, st.integers(1, 2**63), INDEXES, members_of()))
def test_the_base_file_round_trips(now: Membership, pending: Installation | None) -> None:
    disk = FaultyDisk()
    opened(disk).save(LogBase(now, pending))
    assert opened(disk.killed()).value == LogBase(now, pending)


def test_the_largest_membership_fits_in_the_base_file() -> None:
    disk = FaultyDisk()
    address = "h" * (ADDRESS_MAX - 2) + ":1"
    largest = Membership(
        tuple(Member(f"n{n}" + "x" * 30, str(uuid.UUID(int=n)), address, address, address) for n in range(MEMBERS_MAX)), 7
    )
    opened(disk).save(LogBase(largest, Installation(9, 9, largest)))
    assert opened(disk.killed()).value == LogBase(largest, Installation(9, 9, largest))


def test_the_base_file_does_not_exist_until_it_is_saved() -> None:
    disk = FaultyDisk()
    file = opened(disk)
    assert (file.exists, file.value) == (False, LogBase())
    assert PATH not in disk.names
    file.save(LogBase())
    assert opened(disk).exists


def test_any_damage_to_the_base_file_is_refused() -> None:
    disk = FaultyDisk()
    opened(disk).save(FULL)
    intact = bytes(disk.names[PATH].cached)
    for offset in range(len(intact)):
        for damaged in (intact[:offset], intact[:offset] + bytes([intact[offset] ^ 1 << offset % 8]) + intact[offset + 1 :]):
            disk.names[PATH].cached[:] = damaged
            with pytest.raises(LogCorrupt, match="add it again"):
                opened(disk)
    for damaged in (intact + b"\0", intact + intact, intact + bytes(1 << 20)):
        disk.names[PATH].cached[:] = damaged
        with pytest.raises(LogCorrupt, match="cannot be read"):
            opened(disk)
    disk.names[PATH].cached[:] = intact
    assert opened(disk).value == FULL


def test_a_base_file_that_was_loaded_after_a_kill_does_not_revert_on_power_loss() -> None:
    """Membership entries are trimmed once the base file has their contents, so the file must never revert."""
    later = LogBase(membership("n1", "n2", index=20))
    indexes = set()
    for change_number in range(1, 5):
        disk = FaultyDisk()
        file = opened(disk)
        file.save(FULL)
        disk.plan(change_number, Fault.POWER)
        with contextlib.suppress(PowerLoss):
            file.save(later)
        killed = disk.killed()
        loaded = opened(killed).value
        indexes.add(loaded.membership.index)
        for seed in range(8):
            assert opened(copy.deepcopy(killed).rebooted(random.Random(seed))).value == loaded, (change_number, seed)
    assert indexes == {4, 20}


def test_saving_the_base_file_on_a_full_disk_is_refused_and_can_be_retried() -> None:
    disk = FaultyDisk()
    file = opened(disk)
    disk.remove(f"{DIRECTORY}/reserve")
    disk.plan(2, Fault.NO_SPACE)
    with pytest.raises(Refused):
        file.save(FULL)
    assert file.value == LogBase()
    file.save(FULL)
    assert file.value == opened(disk.killed()).value == FULL


def test_after_a_failed_sync_all_saves_of_the_base_file_fail() -> None:
    disk = FaultyDisk()
    file = opened(disk)
    disk.plan(2, Fault.SYNC_FAILS)
    for _ in range(2):
        with pytest.raises(Stopped):
            file.save(FULL)
    assert file.value == LogBase()
