"""The benchmarks of Raft groups and of many volumes, at a small size. Their goals need an idle machine."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench import group_scaling, volumes
from bench.group_scaling import Case

pytestmark = [pytest.mark.full, pytest.mark.timeout(600)]


@pytest.mark.needs("cgroups")
def test_more_groups_make_more_changes_without_more_messages(tmp_path: Path) -> None:
    runs = group_scaling.measure(tmp_path, 3, 0.1, 4, 2)
    print(group_scaling.table(runs))
    assert max(group_scaling.gains(runs, Case(3))) > 2
    assert all(0 < one.messages < one.changes / 10 for one in runs[Case(3)]), "the polls for the catalog, and nothing else"
    assert not any(one.messages for one in runs[Case(1)])


def test_every_row_of_the_volumes_table_is_measured(tmp_path: Path) -> None:
    found = volumes.measure(tmp_path, 2, 250, 1, 1)
    print(volumes.table({2: found}))
    assert all(seconds > 0 for seconds in found.values())
