"""What is recorded of runs: once each, in lines that the tables of docs/internals/jepsen.md are made of."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from jepsen import record
from jepsen.nemeses import NEMESES
from jepsen.record import BEGIN, END
from jepsen.workloads import WORKLOADS

DOCS = Path(__file__).resolve().parents[3] / "docs" / "internals/jepsen.md"


def summary(**other: Any) -> dict[str, Any]:
    """As a run leaves it."""
    fault = {"name": "kill leader", "gap_s": 1.25, "p99_before_ms": 20.4, "p99_during_ms": None, "p99_after_ms": 90.0}
    return {
        "at": "2027-01-01T00:00:00+00:00",
        "command": "python -m jepsen run names kill-leader --seed 7",
        "workload": "names",
        "nemesis": "kill-leader",
        "defect": "",
        "seed": 7,
        "seconds": 60.0,
        "verdict": "pass",
        "versions": {"revision": "0123456789"},
        "violations": [],
        "operations": {"ok": 1000, "fail": 20, "info": 3},
        "faults": [fault, {**fault, "gap_s": 3.0}],
        **other,
    }


def test_runs_add_up(tmp_path: Path) -> None:
    """Those of another machine, too; and each is taken in once."""
    file = tmp_path / "recorded.jsonl"
    for machine, at in (("one", "2027-01-02"), ("two", "2027-01-01")):
        (tmp_path / machine / "a-run").mkdir(parents=True)
        (tmp_path / machine / "a-run" / "summary.json").write_text(json.dumps(summary(at=at)))
        record.add(tmp_path / machine, file)
    found = record.add(tmp_path / "one", file)
    assert [one["at"] for one in found] == ["2027-01-01", "2027-01-02"]
    assert record.load(file) == found
    assert found[0] == {
        "at": "2027-01-01",
        "workload": "names",
        "nemesis": "kill-leader",
        "defect": "",
        "seed": 7,
        "seconds": 60.0,
        "verdict": "pass",
        "revision": "0123456789",
        "laws": [],
        "operations": 1023,
        "faults": 2,
        "gap_s": [2.1, 3.0],
        "p99_ms": [20, None, 90],
        "command": "python -m jepsen run names kill-leader --seed 7",
    }


def test_the_tables() -> None:
    broken = {"verdict": "violation", "violations": [{"law": "made is there"}]}
    runs = [
        summary(),
        summary(**broken),
        summary(nemesis="none", faults=[]),
        summary(nemesis="mixed"),
        summary(defect="never-syncs", **broken),
    ]
    text = record.render([record.line_of(run) for run in runs])
    assert text.startswith(
        "4 runs, 4 minutes, 1 of them with several faults at once; 4,092 operations, 6 faults; 1 run did not pass."
    )
    assert "\n| runs that passed | names |\n" in text
    assert "\n| kill-leader | 1, **1 violated made is there** |\n" in text
    assert "\n| none | 1 |\n" in text
    assert "\n| kill-leader | 4 | 2.1 s | 3.0 s | 20 ms | - | 90 ms |\n" in text
    assert "\n| never-syncs | names | kill-leader | 1 | 1 |\n" in text


def test_the_summary_hides_no_failure() -> None:
    broken = {"verdict": "violation", "violations": [{"law": "made is there"}]}
    runs = [summary(nemesis="none"), summary(**broken), summary(verdict="undecided")]
    runs += [summary(defect="never-syncs", **broken), summary(defect="never-syncs"), summary(defect="no-quotas")]
    assert record.render_summary([record.line_of(run) for run in runs]).splitlines()[4:] == [
        "| names | kill-leader | **1 violated made is there**, 1 undecided |",
        "",
        "Planted defects found: 1 of 2, in 1 of 3 runs.",
    ]


def test_the_tables_stay_between_their_marks(tmp_path: Path) -> None:
    docs = tmp_path / "doc.md"
    docs.write_text(f"before\n{BEGIN}\nold\n{END}\nafter\n")
    record.write_table([], docs)
    record.write_table([], docs)
    text = docs.read_text()
    assert text.startswith(f"before\n{BEGIN}\n0 runs")
    assert text.endswith(f"{END}\nafter\n")
    assert "old" not in text


def test_the_document_says_what_is_recorded() -> None:
    """`python -m jepsen table` writes it."""
    found = record.load()
    assert record.render_summary(found) == DOCS.read_text().partition(f"{BEGIN}\n")[2].partition(END)[0]
    assert {one["workload"] for one in found} <= set(WORKLOADS)
    assert {one["nemesis"] for one in found} <= set(NEMESES)
