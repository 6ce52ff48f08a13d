"""The benchmark of small files, and the README's chart."""

from __future__ import annotations

from pathlib import Path
from xml.etree import ElementTree

import pytest

from bench import recording, small_files
from bench.programs import BenchError


def words(chart: Path) -> list[str | None]:
    return [text.text for text in ElementTree.parse(chart).iterfind(".//{*}text")]


@pytest.mark.full
def test_a_tiny_run_measures_every_row_and_gives_a_chart(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    assert small_files.main(["--scale=0.01", "--rounds=2", "--before=HEAD"]) == 0
    output = capsys.readouterr()
    assert "bench:" not in output.err
    assert output.out.count("\n| ") == 27
    small_files.draw(output.out, tmp_path / "speed.svg")
    assert {"default", "-o dirsync", "rename, 16 threads"} < {*words(tmp_path / "speed.svg")}


def test_a_speedup_below_its_goal_is_shown_in_bold() -> None:
    slow, fast = (small_files.faster("work", [own_s] * 2, [6e-6] * 2, 2.5) for own_s in (3e-6, 2e-6))
    assert (str(slow), str(fast)) == ("| work | 3 | 6 | **2.00** | ≥ 2.5 |", "| work | 2 | 6 | 3.00 | ≥ 2.5 |")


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
