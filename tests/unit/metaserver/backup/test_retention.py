"""Which earlier backups expire, and which bases stay."""

from __future__ import annotations

import pytest

from keelfs.metaserver.backup import retention
from keelfs.metaserver.backup.archive import Base, Earlier
from keelfs.metaserver.backup.retention import Kept, expired, time_in_name

HOUR = 3600
DAY = 24 * HOUR


def made(*hours: float, now: float) -> list[Kept]:
    return [Kept(number, time_in_name(hour * HOUR), (now - hour) * HOUR) for number, hour in enumerate(hours)]


def after_each_hour(hours: int, count: int) -> list[list[int]]:
    """The hours of the backups that stay."""
    history: list[list[int]] = [[]]
    for now in range(hours):
        kept = [Kept(hour, time_in_name(hour * HOUR), (now - hour) * HOUR) for hour in (*history[-1], now)]
        old = expired(kept, count, HOUR)
        history.append([one.number for one in kept if one not in old])
    return history[1:]


def test_the_default_count_covers_a_week_at_any_hour() -> None:
    for now, kept in enumerate(after_each_hour(12 * 24, 24)):
        ages = [now - hour for hour in kept]
        assert len(kept) == min(now + 1, 24)
        assert set(range(min(now, 16))) <= set(ages)
        assert min(now, 7 * 24) <= ages[0] < 8 * 24


@pytest.mark.parametrize(("count", "kept"), [(1, [7]), (2, [6, 7]), (3, [0, 6, 7])])
def test_a_third_of_the_backups_are_the_first_of_their_days(count: int, kept: list[int]) -> None:
    assert after_each_hour(8, count)[-1] == kept


@pytest.mark.parametrize("wrong_s", [1.0, 1e10])
def test_a_wrong_clock_does_not_change_which_backups_are_the_newest(wrong_s: float) -> None:
    backups = [Kept(number, time_in_name(at_s), 0) for number, at_s in enumerate((1e9, wrong_s, 1e9 + HOUR))]
    assert expired(backups[:2], 1, HOUR) == backups[:1]
    assert expired(backups, 1, HOUR) == backups[:2]
    assert expired(backups, 24, HOUR) == []


def test_the_backups_of_a_volume_that_rests_expire_except_the_last() -> None:
    assert expired(made(0, 1, 2, now=7 * 24), 24, HOUR) == []
    backups = made(0, 1, 2, now=9 * 24)
    assert expired(backups, 24, HOUR) == backups[:2]
    assert expired(backups, 24, 0) == [], "without an interval, somebody has made each of them"
    assert expired(backups, 24, DAY) == []


def test_a_backup_of_unknown_age_expires_only_behind_a_newer_one() -> None:
    lost, old = Kept(1, time_in_name(0), None), Kept(2, time_in_name(HOUR), 9 * DAY)
    assert expired([lost, lost._replace(number=2)], 24, HOUR) == []
    assert expired([lost, old], 24, HOUR) == [lost]


def test_a_base_is_due_when_the_log_has_half_its_size() -> None:
    sizes = [(0, retention.LOG_BYTES_MIN - 1), (0, retention.LOG_BYTES_MIN), (1 << 30, (1 << 29) - 1), (1 << 30, 1 << 29)]
    assert [retention.is_base_due(*pair) for pair in sizes] == [False, True, False, True]


def test_the_bases_of_backups_stay_with_the_current_one_and_the_one_before() -> None:
    former = [Base(1, "a", at, "n") for at in (0, 10, 20)]
    own = [Base(1, "b", at, "n") for at in (5, 15, 25, 35, 45)]
    backups = [Earlier("u", "t", 1, *place, 0) for place in ((1, "a", 19), (1, "b", 15), (2, "b", 30), (1, "b", 4))]
    assert retention.needed_bases(former + own, own[-1], backups) == [former[1], own[1], own[3], own[4]]
    assert retention.needed_bases(former + own, own[0], []) == [own[0]]
