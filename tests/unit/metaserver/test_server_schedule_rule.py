"""Which snapshots a schedule creates and deletes, also under wrong clocks."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from keelfs.core.snapshots.catalog import Scope, Snapshot
from keelfs.metaserver.background.schedule_rule import plan

HOUR = 3600 * 10**9
YEAR = 8760 * HOUR
START = 1_798_358_400 * 10**9  # Sunday, 2026-12-27 08:00 UTC


def snapshot(number: int, name: bytes, period: str = "hourly", wall_ns: int = START, steady_ns: int = 0) -> Snapshot:
    return Snapshot(number, 1, 2, name, Scope.USER, b"/", wall_ns, steady_ns, period)


def run_schedule(keep: dict[str, int], hours: int, clock: Callable[[int], int]) -> list[Snapshot]:
    """Run the schedule every ten minutes and return the remaining snapshots. `clock` maps steady time to wall time."""
    existing: list[Snapshot] = []
    for now in range(0, hours * HOUR, HOUR // 6):
        create, delete = plan(keep, existing, clock(now), now)
        existing = [snap for snap in existing if snap.number not in delete]
        existing += [snapshot(now + n, name, period, clock(now), now) for n, (period, name) in enumerate(create.items())]
        assert not plan(keep, existing, clock(now), now).create, "a new leader would create a double"
        assert len({snap.name for snap in existing}) == len(existing)
    return existing


def test_a_schedule_keeps_the_newest_of_each_period() -> None:
    names = sorted(
        snap.name.decode() for snap in run_schedule({"hourly": 2, "daily": 1, "weekly": 2}, 24 * 6, lambda now: START + now)
    )
    assert names == [
        "daily-2027-01-02",
        "hourly-2027-01-02-06",
        "hourly-2027-01-02-07",
        "weekly-2026-12-21",
        "weekly-2026-12-28",
    ]


@pytest.mark.parametrize(
    "clock",
    [
        lambda now: START,
        lambda now: START + now * 1000,
        lambda now: START + now + (50 * YEAR if 5 * HOUR < now < 7 * HOUR else 0),
        lambda now: START + now - (50 * YEAR if now > 22 * HOUR else 0),
    ],
    ids=["stands", "races", "was ahead", "set back"],
)
def test_a_wrong_clock_neither_stops_the_schedule_nor_deletes_the_history(clock: Callable[[int], int]) -> None:
    snapshots = run_schedule({"hourly": 6}, 24, clock)
    assert snapshots[-1].steady_ns >= 22 * HOUR
    assert snapshots[-1].steady_ns - snapshots[0].steady_ns >= 5 * HOUR // 2


def test_a_schedule_never_deletes_held_or_manual_snapshots() -> None:
    manual_snapshot, held_snapshot = snapshot(1, b"hourly-2026-12-27-09", ""), snapshot(2, b"a")._replace(holds=("paper",))
    existing = [manual_snapshot, held_snapshot, snapshot(4, b"old"), snapshot(5, b"newest")]
    assert plan({"hourly": 1}, existing, START + HOUR, HOUR) == ({"hourly": b"hourly-2026-12-27-09.2"}, [4])
    assert plan({"hourly": 0}, existing, START + HOUR, HOUR) == ({}, [])
