"""The benchmark of small files, and the README's chart."""

from __future__ import annotations

from pathlib import Path
from xml.etree import ElementTree

import pytest

from bench import recording, small_files, snapshots
from bench.programs import BenchError


def words(chart: Path) -> list[str | None]:
    return [text.text for text in ElementTree.parse(chart).iterfind(".//{*}text")]


@pytest.mark.full
def test_the_small_files_benchmark_measures_every_row_and_draws_a_chart(
    capfd: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    assert small_files.main(["--scale=0.01", "--rounds=2"]) == 0
    output = capfd.readouterr()
    assert "bench:" not in output.err
    assert output.out.count("\n| ") == 23
    small_files.draw(output.out, tmp_path / "speed.svg")
    assert {"default", "-o dirsync", "rename, 16 threads"} < {*words(tmp_path / "speed.svg")}


def test_a_benchmark_row_states_whether_it_compares_speeds_or_times() -> None:
    rows = [str(compare("work", [3e-6] * 2, [6e-6] * 2)) for compare in (small_files.faster, snapshots.compared)]
    assert rows == ["| work | 3 | 6 | 2.00 | speeds |", "| work | 3 | 6 | 0.50 | times |"]


@pytest.mark.full
def test_the_chart_in_the_readme_shows_the_recorded_table(tmp_path: Path) -> None:
    small_files.draw(recording.recorded(small_files.TABLE), tmp_path / "speed.svg")
    labels = words(small_files.CHART)
    assert labels == words(tmp_path / "speed.svg")
    assert {"default", "-o dirsync"} < {*labels}
    root = recording.DOCUMENT.parents[1]
    assert f"]({small_files.CHART.relative_to(root)})" in (root / "README.md").read_text()


@pytest.mark.parametrize("missing", ["default", "-o dirsync"])
def test_drawing_the_chart_fails_if_a_mode_is_missing(tmp_path: Path, missing: str) -> None:
    rows = [row for row in recording.recorded(small_files.TABLE).splitlines() if f": {missing}, against" not in row]
    with pytest.raises(BenchError, match="needs a run of the part `changes`"):
        small_files.draw("\n".join(rows), tmp_path / "speed.svg")
