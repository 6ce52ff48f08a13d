"""The combinations of state, log, base file and hard state with which a node starts, and those that it refuses."""

from __future__ import annotations

from dataclasses import replace

import pytest

from keelfs.raft.errors import LogCorrupt
from keelfs.raft.log.base import Installation, LogBase
from keelfs.raft.log.hard_state import HardState
from keelfs.raft.log.matching import FileSummary, RepairSteps, match
from keelfs.raft.membership import initial, single
from tests.unit.raft.raft_log_harness import membership

OLD, NEW = membership("n1", index=2), membership("n1", "n2", index=60)
FRESH = FileSummary("/node", 0, 1, 0, 0, HardState(), None)
NODE = FileSummary("/node", 10, 5, 20, 7, HardState(9, "n2"), LogBase(OLD))
INSTALLING = replace(NODE, base=LogBase(OLD, Installation(100, 8, NEW)))


def test_consistent_files_need_no_repair() -> None:
    for files in (
        FRESH,
        NODE,
        replace(NODE, state_index=4),  # the whole log is still unapplied
        replace(NODE, state_index=20),
        replace(NODE, base=None),  # no membership entry has been trimmed yet
        replace(NODE, hard_state=HardState(7, "")),
        replace(FRESH, base=LogBase(OLD), hard_state=HardState(1, "n1")),
    ):
        assert match(files) == RepairSteps()


def test_a_single_node_without_a_log_continues_from_its_state() -> None:
    files = replace(FRESH, state_index=50, base=LogBase(initial(single("disk"))), hard_state=HardState(3, "single"))
    assert match(files) == RepairSteps((50, 3))


@pytest.mark.parametrize("pending_term", [None, 7])
def test_the_log_is_reset_to_an_installed_image(pending_term: int | None) -> None:
    """The log either ends before the image or conflicts with it."""
    last = 20 if pending_term is None else 120
    files = replace(INSTALLING, state_index=100, last=last, pending_term=pending_term)
    assert match(files) == RepairSteps((100, 8), LogBase(NEW))


def test_a_log_that_matches_the_installed_image_is_kept() -> None:
    files = replace(INSTALLING, state_index=100, last=120, pending_term=8)
    assert match(files) == RepairSteps(None, LogBase(NEW))


@pytest.mark.parametrize("state_index", [10, 20])
def test_an_image_that_was_not_installed_is_forgotten(state_index: int) -> None:
    assert match(replace(INSTALLING, state_index=state_index)) == RepairSteps(None, LogBase(OLD))


def test_a_pending_image_is_forgotten_if_the_state_has_passed_its_index() -> None:
    assert match(replace(INSTALLING, state_index=101, last=120, pending_term=8)) == RepairSteps(None, LogBase(OLD))


@pytest.mark.parametrize(
    ("files", "message"),
    [
        (replace(NODE, state_index=3), "begins with 5: those between are missing"),
        (replace(NODE, state_index=21), "an old copy"),
        (replace(INSTALLING, state_index=99), "an old copy"),
        (replace(INSTALLING, state_index=101), "an old copy"),
        (replace(INSTALLING, state_index=3), "those between are missing"),
        # A cluster node whose log was removed no longer has the entries that it acknowledged.
        (replace(FRESH, state_index=50, base=LogBase(OLD), hard_state=HardState(1, "n1")), "an old copy"),
        (replace(FRESH, state_index=50, hard_state=HardState(1, "")), "an old copy"),
        # The hard state does not belong to this log.
        (replace(NODE, hard_state=HardState(6, "n2")), "votes may be forgotten"),
        (replace(NODE, base=None, hard_state=HardState()), "votes may be forgotten"),
        (replace(NODE, last_term=1, hard_state=HardState()), "votes may be forgotten"),
        (replace(INSTALLING, state_index=100, hard_state=HardState(7, "n2")), "votes may be forgotten"),
    ],
)
def test_inconsistent_raft_log_files_are_refused_with_the_reason(files: FileSummary, message: str) -> None:
    with pytest.raises(LogCorrupt, match=message):
        match(files)
