"""The benchmark of lookups on several nodes. Its goals need an idle machine: `python -m bench.read_scaling` checks those."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench import read_scaling


@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.needs("cgroups")
def test_followers_and_a_learner_add_lookups(tmp_path: Path) -> None:
    runs = read_scaling.measure(tmp_path, (1, 4), 0.15, 3, 3)
    print(read_scaling.table(runs))
    for tree in read_scaling.TREES:
        assert max(read_scaling.gains(runs, tree, 4)) > 2, tree.name
