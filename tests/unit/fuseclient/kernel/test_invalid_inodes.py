"""Which kernel invalidations can be omitted, and which callers an invalidation waits for."""

from __future__ import annotations

import itertools
import math
import threading
from unittest.mock import Mock

import pytest

from keelfs.fuseclient.kernel import callers, invalid_inodes
from keelfs.fuseclient.kernel.invalid_inodes import WAKE_MAX_S, InvalidInodes


def test_invalidations_are_not_skipped_between_a_local_change_and_the_next_getattr() -> None:
    """The kernel may have processed the reply to the change after the first invalidation."""
    invalid = InvalidInodes()
    invalid.note_answer(0, [9], is_change=True)
    assert [invalid.must_invalidate(9, data=False) for _ in range(2)] == [True, True]
    invalid.note_getattr(9)
    assert not invalid.must_invalidate(9, data=False)


def test_many_later_changes_do_not_cause_an_invalidation_to_be_omitted() -> None:
    invalid = InvalidInodes()
    invalid.note_answer(0, [9], is_change=True)
    assert invalid.must_invalidate(9, data=False)
    invalid.note_answer(0, range(10, 5000), is_change=True)
    assert invalid.must_invalidate(9, data=False)


@pytest.mark.parametrize("acls", [False, True])
def test_a_kernel_cache_that_was_refilled_is_invalidated_again(acls: bool) -> None:
    invalid = InvalidInodes()
    assert invalid.must_invalidate(9, data=True)
    invalid.note_cache_fill(9, acls=acls)
    assert invalid.must_invalidate(9, data=False) == acls
    assert invalid.must_invalidate(9, data=True)


def test_a_burst_of_invalidations_waits_only_once_for_each_affected_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(invalid_inodes, "monotonic", lambda: 0.0)
    monkeypatch.setattr(invalid_inodes, "wait_until_run", wait := Mock())
    invalid = InvalidInodes()
    invalid.note_answer(41, [8], is_change=False)
    invalid.note_answer(42, [9, 10], is_change=False)
    assert all(invalid.must_invalidate(ino, data=False) for ino in (9, 10))
    wait.assert_called_once_with(42, WAKE_MAX_S)


def test_waiting_for_a_starved_caller_takes_only_a_bounded_share_of_the_time(monkeypatch: pytest.MonkeyPatch) -> None:
    times_s = [0.0]
    monkeypatch.setattr(invalid_inodes, "monotonic", lambda: max(times_s))
    monkeypatch.setattr(invalid_inodes, "wait_until_run", lambda pid, until_s: times_s.append(until_s))
    invalid = InvalidInodes()
    for _ in range(100):
        invalid.note_answer(42, [9], is_change=False)
        invalid.must_invalidate(9, data=False)
        times_s.append(max(times_s) + 0.09)
    assert max(times_s) == pytest.approx(10, abs=2 * WAKE_MAX_S)


def test_a_paused_mount_does_not_use_up_its_time_budget_for_waiting_on_callers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: after a pause of a minute, the mount did not wait for any caller for ten minutes."""
    monkeypatch.setattr(invalid_inodes, "monotonic", lambda: 60.0 * wait.call_count)
    monkeypatch.setattr(invalid_inodes, "wait_until_run", wait := Mock())
    invalid = InvalidInodes()
    for _ in range(2):
        invalid.note_answer(42, [9], is_change=False)
        invalid.must_invalidate(9, data=False)
    wait.assert_called_with(42, 60 + WAKE_MAX_S)


def test_waiting_for_a_caller_to_run_returns_if_its_pid_is_hidden_or_it_never_sleeps() -> None:
    callers.wait_until_run(0, math.inf)
    callers.wait_until_run(threading.get_native_id(), math.inf)


def test_waiting_for_a_caller_to_be_scheduled_stops_at_the_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(callers, "_WAKE_CPU_NS", math.inf)
    monkeypatch.setattr(callers, "time", clock := Mock(monotonic=itertools.count().__next__))
    callers.wait_until_run(threading.get_native_id(), 3)
    assert clock.sleep.call_count == 3
