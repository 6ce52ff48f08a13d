"""What all recorded runs have found, in one line of JSON each: `recorded.jsonl`, which is committed, so that runs of several
machines add up. The summary in docs/internals/jepsen.md is made of it.

A line is what the tables need of a run's summary.json, and the command that repeats it. `faults`: how many took effect;
`gap_s`: the time without success around them, in the middle and at most; `p99_ms`: before, during and after them, in the
middle, null where nothing succeeded.
"""

from __future__ import annotations

import json
import statistics
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Final

from jepsen.judge import PASS, UNDECIDED, VIOLATION
from jepsen.nemeses import NEMESES

FILE: Final = Path(__file__).with_name("recorded.jsonl")
BEGIN: Final = "<!-- recorded runs: begin -->"
END: Final = "<!-- recorded runs: end -->"
_SAME: Final = ("at", "workload", "nemesis", "defect", "seed", "seconds", "verdict")
_P99: Final = ("p99_before_ms", "p99_during_ms", "p99_after_ms")


def line_of(summary: dict[str, Any]) -> dict[str, Any]:
    faults = summary["faults"]
    gaps = [fault["gap_s"] for fault in faults]
    return {
        **{key: summary[key] for key in _SAME},
        "revision": summary["versions"]["revision"],
        "laws": sorted({violation["law"] for violation in summary["violations"]}),
        "operations": sum(summary["operations"].values()),
        "faults": len(faults),
        "gap_s": [round(_middle(gaps) or 0.0, 1), round(max(gaps, default=0.0), 1)],
        "p99_ms": [_rounded(_middle(fault[key] for fault in faults)) for key in _P99],
        "command": summary["command"],
    }


def _middle(values: Iterable[float | None]) -> float | None:
    """The median of those that are known."""
    known = [value for value in values if value is not None]
    return statistics.median(known) if known else None


def _rounded(value: float | None) -> int | None:
    return None if value is None else round(value)


def load(file: Path = FILE) -> list[dict[str, Any]]:
    return [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []


def add(results: Path, file: Path = FILE) -> list[dict[str, Any]]:
    """Take in what is new in a folder of runs; all that there is then, the oldest first."""
    known = {(one["at"], one["command"]): one for one in load(file)}
    for path in sorted(results.glob("*/summary.json")):
        one = line_of(json.loads(path.read_text()))
        known.setdefault((one["at"], one["command"]), one)
    found = [known[key] for key in sorted(known)]
    file.write_text("".join(f"{json.dumps(one, separators=(',', ':'))}\n" for one in found))
    return found


def write_table(found: Sequence[dict[str, Any]], docs: Path) -> None:
    """Put the summary between its marks."""
    text = docs.read_text()
    before, _, rest = text.partition(BEGIN)
    _, _, after = rest.partition(END)
    docs.write_text(f"{before}{BEGIN}\n{render_summary(found)}{END}{after}")


def render_summary(found: Sequence[dict[str, Any]]) -> str:
    """Markdown: how much was run, every run that did not pass, and how many planted defects were found."""
    clean = [one for one in found if not one["defect"]]
    failed = _grouped((one for one in clean if one["verdict"] != PASS), "workload", "nemesis")
    lines = [_totals(clean), "", "| workload | nemesis | runs that did not pass |", "|---|---|---|"]
    lines += [f"| {workload} | {nemesis} | {_result(runs)} |" for (workload, nemesis), runs in failed]
    planted = [one["defect"] for one in found if one["defect"]]
    caught = [one["defect"] for one in found if one["defect"] and one["verdict"] == VIOLATION]
    lines += ["", f"Planted defects found: {len(set(caught))} of {len(set(planted))}, in {len(caught)} of {len(planted)} runs."]
    return "\n".join(lines) + "\n"


def _totals(clean: Sequence[dict[str, Any]]) -> str:
    minutes = sum(one["seconds"] for one in clean) / 60
    operations = sum(one["operations"] for one in clean)
    faults = sum(one["faults"] for one in clean)
    wrong = sum(one["verdict"] != PASS for one in clean)
    mixed = sum(one["seconds"] for one in clean if NEMESES[one["nemesis"]].at_once > 1) / 60
    return (
        f"{len(clean)} runs, {minutes:.0f} minutes, {mixed:.0f} of them with several faults at once; "
        f"{operations:,} operations, {faults} faults; {wrong} {'run' if wrong == 1 else 'runs'} did not pass."
    )


def render(found: Sequence[dict[str, Any]]) -> str:
    """Markdown: how much was run, every pair of workload and nemesis, how available it was, and every defect."""
    clean = [one for one in found if not one["defect"]]
    lines = [_totals(clean), "", *_pairs(clean)]
    lines += ["", "| nemesis | faults | time without success, median | longest | p99 before | during | after |"]
    lines += ["|---|---|---|---|---|---|---|"]
    lines += [
        _availability(nemesis, runs) for (nemesis,), runs in _grouped(clean, "nemesis") if any(one["faults"] for one in runs)
    ]
    lines += ["", "| planted defect | workload | nemesis | runs | found in |", "|---|---|---|---|---|"]
    for (defect, workload, nemesis), runs in _grouped([one for one in found if one["defect"]], "defect", "workload", "nemesis"):
        caught = sum(one["verdict"] == VIOLATION for one in runs)
        lines.append(f"| {defect} | {workload} | {nemesis} | {len(runs)} | {caught} |")
    return "\n".join(lines) + "\n"


def _pairs(clean: Sequence[dict[str, Any]]) -> list[str]:
    """How often each workload ran clean under each nemesis; what did not pass says so."""
    pairs = dict(_grouped(clean, "nemesis", "workload"))
    workloads = sorted({workload for _, workload in pairs})
    lines = [f"| runs that passed | {' | '.join(workloads)} |", "|---" * (len(workloads) + 1) + "|"]
    for nemesis in sorted({nemesis for nemesis, _ in pairs}):
        cells = [_result(pairs.get((nemesis, workload), ())) for workload in workloads]
        lines.append(f"| {nemesis} | {' | '.join(cells)} |")
    return lines


def _grouped(found: Iterable[dict[str, Any]], *keys: str) -> list[tuple[tuple[str, ...], list[dict[str, Any]]]]:
    groups: dict[tuple[str, ...], list[dict[str, Any]]] = defaultdict(list)
    for one in found:
        groups[tuple(one[key] for key in keys)].append(one)
    return sorted(groups.items())


def _availability(nemesis: str, runs: Sequence[dict[str, Any]]) -> str:
    """Medians over all runs that had faults; a p99 is missing where nothing succeeded."""
    broken = [one for one in runs if one["faults"]]
    middle, longest = statistics.median(one["gap_s"][0] for one in broken), max(one["gap_s"][1] for one in broken)
    p99s = [_middle(one["p99_ms"][place] for one in broken) for place in range(len(_P99))]
    shown = " | ".join("-" if p99 is None else f"{p99:.0f} ms" for p99 in p99s)
    return f"| {nemesis} | {sum(one['faults'] for one in broken)} | {middle:.1f} s | {longest:.1f} s | {shown} |"


def _result(runs: Sequence[dict[str, Any]]) -> str:
    """How many runs passed, and what was wrong with the others."""
    passed = sum(one["verdict"] == PASS for one in runs)
    broken = [one for one in runs if one["verdict"] == VIOLATION]
    undecided = sum(one["verdict"] == UNDECIDED for one in runs)
    laws = ", ".join(sorted({law for one in broken for law in one["laws"]}))
    said = [str(passed)] if passed else []
    said += [f"**{len(broken)} violated {laws}**"] if broken else []
    said += [f"{undecided} undecided"] if undecided else []
    return ", ".join(said) or "-"
