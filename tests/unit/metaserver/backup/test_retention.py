"""Which earlier backups expire, and which bases stay."""

from __future__ import annotations

import pytest

from keelfs.metaserver.backup import retention
from keelfs.metaserver.backup.archive import Base, Earlier
from keelfs.metaserver.backup.retention import AgedBackup, expired, time_in_name

HOUR = 3600
DAY = 24 * HOUR


def backups_at(*hours: float, now: float) -> list[AgedBackup]:
    return [AgedBackup(number, time_in_name(hour * HOUR), (now - hour) * HOUR) for number, hour in enumerate(hours)]


def after_each_hour(hours: int, count: int) -> list[list[int]]:
    """Simulate hourly backups. For each hour, return the creation hours of the backups that remain."""
    history: list[list[int]] = [[]]
    for now in range(hours):
        backups = [AgedBackup(hour, time_in_name(hour * HOUR), (now - hour) * HOUR) for hour in (*history[-1], now)]
        old = expired(backups, count, HOUR)
        history.append([backup.number for backup in backups if backup not in old])
    return history[1:]


def test_the_default_backup_count_always_covers_a_week() -> None:
    for now, retained_hours in enumerate(after_each_hour(12 * 24, 24)):
        ages = [now - hour for hour in retained_hours]
        assert len(retained_hours) == min(now + 1, 24)
        assert set(range(min(now, 16))) <= set(ages)
        assert min(now, 7 * 24) <= ages[0] < 8 * 24


@pytest.mark.parametrize(("count", "retained_hours"), [(1, [7]), (2, [6, 7]), (3, [0, 6, 7])])
def test_a_third_of_the_backup_count_is_used_for_daily_backups(count: int, retained_hours: list[int]) -> None:
    assert after_each_hour(8, count)[-1] == retained_hours


@pytest.mark.parametrize("wrong_s", [1.0, 1e10])
def test_a_wrong_clock_does_not_change_which_backups_are_the_newest(wrong_s: float) -> None:
    backups = [AgedBackup(number, time_in_name(at_s), 0) for number, at_s in enumerate((1e9, wrong_s, 1e9 + HOUR))]
    assert expired(backups[:2], 1, HOUR) == backups[:1]
    assert expired(backups, 1, HOUR) == backups[:2]
    assert expired(backups, 24, HOUR) == []


def test_the_backups_of_an_idle_volume_expire_except_the_last() -> None:
    assert expired(backups_at(0, 1, 2, now=7 * 24), 24, HOUR) == []
    backups = backups_at(0, 1, 2, now=9 * 24)
    assert expired(backups, 24, HOUR) == backups[:2]
    assert expired(backups, 24, 0) == [], "without an interval, somebody has made each of them"
    assert expired(backups, 24, DAY) == []


def test_a_backup_of_unknown_age_expires_only_once_a_later_backup_is_too_old() -> None:
    lost, old = AgedBackup(1, time_in_name(0), None), AgedBackup(2, time_in_name(HOUR), 9 * DAY)
    assert expired([lost, lost._replace(number=2)], 24, HOUR) == []
    assert expired([lost, old], 24, HOUR) == [lost]


def test_a_new_base_is_due_when_the_log_reaches_half_the_size_of_the_last() -> None:
    sizes = [(0, retention.LOG_BYTES_MIN - 1), (0, retention.LOG_BYTES_MIN), (1 << 30, (1 << 29) - 1), (1 << 30, 1 << 29)]
    assert [retention.is_base_due(*pair) for pair in sizes] == [False, True, False, True]


def test_the_two_newest_bases_and_the_bases_of_backups_are_kept() -> None:
    former = [Base(1, "a", at, "n") for at in (0, 10, 20)]
    current = [Base(1, "b", at, "n") for at in (5, 15, 25, 35, 45)]
    backups = [Earlier("u", "t", 1, *place, 0) for place in ((1, "a", 19), (1, "b", 15), (2, "b", 30), (1, "b", 4))]
    assert retention.needed_bases(former + current, current[-1], backups) == [former[1], current[1], current[3], current[4]]
    assert retention.needed_bases(former + current, current[0], []) == [current[0]]
