"""The benchmark of lookups on several nodes. To check its speed, run `python -m bench.read_scaling` on an idle machine."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench import read_scaling


@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.needs("cgroups")
def test_the_read_scaling_benchmark_measures_lookups_at_followers_and_a_learner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(read_scaling, "_FILES", [b"a", b"b"])
    monkeypatch.setattr(read_scaling, "_LEASE_S", 3600)  # a busy machine may renew late
    runs = read_scaling.measure(tmp_path, sizes=(1, 4), quota=0.15, seconds=2, rounds=1)
    print(read_scaling.table(runs))
    assert [run.lookups > 0 for [run] in runs.values()] == [True] * 4
