"""The benchmark of snapshots, in a tiny run."""

from __future__ import annotations

import pytest

from bench import snapshots


@pytest.mark.full
def test_the_snapshot_benchmark_measures_every_row(capsys: pytest.CaptureFixture[str]) -> None:
    assert snapshots.main(["--files=100", "--snapshots=3", "--changes=300", "--batch=8", "--rounds=2"]) == 0
    output = capsys.readouterr()
    assert "bench:" not in output.err
    assert len(output.out.splitlines()) == 2 + 9
