"""The benchmarks of Raft groups and of many volumes, at a small size. Speed is not checked, as that needs an idle machine."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench import group_scaling, volumes
from bench.group_scaling import Case

pytestmark = [pytest.mark.full, pytest.mark.timeout(600)]


@pytest.mark.needs("cgroups")
def test_changes_cause_no_messages_between_groups(tmp_path: Path) -> None:
    runs = group_scaling.measure(tmp_path, groups=2, quota=0.3, seconds=3, rounds=1)
    print(group_scaling.table(runs))
    [run] = runs[Case(2)]
    assert run.messages + run.idle_messages > 0, "the polls for the catalog"
    assert run.messages - run.idle_messages < run.changes / 2
    assert not any(single_group_run.messages for single_group_run in runs[Case(1)])


def test_every_row_of_the_volumes_table_is_measured(tmp_path: Path) -> None:
    timings = volumes.measure(tmp_path, 2, 250, 1, 1)
    print(volumes.table({2: timings}))
    assert all(seconds > 0 for seconds in timings.values())
