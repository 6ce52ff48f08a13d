"""From recorded rows to the tables of docs/benchmarks.md: medians over rounds, and ratios to the goals.

A ratio is formed within each round (KeelFS and the peer ran next to each other there) and its median is quoted. Nothing in a
table is typed by hand: `python -m bench report` writes them from bench/results/*.jsonl between two marker lines.
"""

from __future__ import annotations

import json
import statistics
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from bench.recording import record, recorded

NOT_RECORDED = "Not recorded."
KEPT = "From an earlier run.\n\n"

BySystem = dict[str, dict[int, dict[str, Any]]]  # system -> round -> row
Key = tuple[str, int, str]  # part, threads (0 where it has none), phase


class Goal(NamedTuple):
    """Our figure divided by theirs is to be at least `ratio` (times count inverted: faster is larger)."""

    part: str
    threads: int
    phase: str
    ratio: float
    ours: str = "keelfs"
    theirs: str = "juicefs"


_CHANGES = ("create", "mkdir", "unlink", "rename")
_TREE = ("tar_x", "git_clone", "cp_r", "cp_r_in", "rm_rf")
#: Part, threads, phases, and the ratios to JuiceFS with one node and with three.
_RATIOS = (
    ("metadata", 1, _CHANGES, 4.0, 3.0),
    ("metadata", 16, _CHANGES, 2.0, 1.5),
    ("metadata", 16, ("shared_create",), 5.0, 4.0),
    ("metadata", 1, ("write4k",), 4.0, 3.0),
    ("metadata", 16, ("write4k",), 4.0, 3.0),
    ("metadata", 1, ("read4k_warm",), 3.0, 3.0),
    ("metadata", 16, ("read4k_warm",), 3.0, 3.0),
    ("scenario", 0, _TREE, 4.0, 3.0),
    ("s3", 0, _TREE, 10.0, 10.0),
)
GOALS = (
    *(Goal(part, threads, phase, one) for part, threads, phases, one, _ in _RATIOS for phase in phases),
    *(Goal(part, threads, phase, three, "keelfs3") for part, threads, phases, _, three in _RATIOS for phase in phases),
    Goal("metadata", 1, "create", 0.5, theirs="passthrough"),
    Goal("metadata", 1, "stat_cold", 1.0),
    Goal("metadata", 16, "stat_cold", 1.0),
    Goal("metadata", 16, "ls_cold", 1.0),
)
#: Phase, threads, and the most CPU-s per 1000 operations, for the mount and one server together.
CPU_GOALS = (("create", 1, 0.25), ("create", 16, 0.25), ("stat_cold", 16, 0.06))
CLUSTER_CPU_GOAL = 2.0  # CPU time of a lone durable create: three nodes / one node
PRESIGNED_GOAL = 0.9
SYSTEMS = ("local", "passthrough", "juicefs", "juicefs-always", "keelfs", "keelfs3")
#: The parts that compare file systems: title, unit, and the field and heading of the cost that is shown.
TABLES = {
    "metadata": ("Metadata", "ops/s", "cpu_s_per_1000", "CPU-s per 1000"),
    "scenario": ("A source tree", "seconds", "cpu_s", "CPU-s"),
    "s3": ("A source tree on an S3 server 5 ms away", "seconds", "puts", "PUTs"),
    "modes": ("Synchronous mounts, and two mounts in one directory", "ops/s", "cpu_s_per_1000", "CPU-s per 1000"),
}


def load(results: Path) -> list[dict[str, Any]]:
    """Every recorded row, oldest file first."""
    return [json.loads(line) for path in sorted(results.glob("*.jsonl")) for line in path.read_text().splitlines() if line]


def speed(row: dict[str, Any]) -> float:
    """What is compared: more is better."""
    if "ops_s" not in row:
        return 1.0 / float(row["seconds"])
    return float(row["ops_s"])


def durable_speed(row: dict[str, Any]) -> float:
    """The speed if the barrier after the phase is counted."""
    return speed(row) * float(row["seconds"] / row["durable_s"] if "durable_s" in row else 1)


def grouped(rows: list[dict[str, Any]]) -> dict[Key, BySystem]:
    """key -> system -> round -> row."""
    found: dict[Key, BySystem] = defaultdict(lambda: defaultdict(dict))
    for row in rows:
        if row["part"] in TABLES:
            found[row["part"], row.get("threads", 0), row["phase"]][row["system"]][row["round"]] = row
    return found


def ratio(by_system: BySystem, ours: str, theirs: str, figure: Callable[[dict[str, Any]], float] = speed) -> float | None:
    """The median over rounds of our figure divided by theirs."""
    a, b = by_system.get(ours, {}), by_system.get(theirs, {})
    ratios = [figure(a[n]) / figure(b[n]) for n in a.keys() & b.keys()]
    return statistics.median(ratios) if ratios else None


def _median(rows: dict[int, dict[str, Any]], field: str) -> float | None:
    values = [row[field] for row in rows.values() if field in row]
    return statistics.median(values) if values else None


def _number(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def _verdict(value: float | None, bound: float, *, at_most: bool = False) -> str:
    """The cells "measured" and "reached"."""
    if value is None:
        return "- | -"
    reached = value <= bound if at_most else value >= bound
    return f"{value:.{3 if at_most else 2}f} | {'yes' if reached else '**no**'}"


def goals_table(groups: dict[Key, BySystem], part: str) -> list[str]:
    """Each goal of a part, the median ratio, and whether it is reached."""
    lines = ["| goal | wanted | with the barrier | measured | reached |", "|---" * 5 + "|"]
    for goal in (goal for goal in GOALS if goal.part == part):
        found = groups.get((part, goal.threads, goal.phase), {})
        where = f"{goal.phase}, {goal.threads} threads" if goal.threads else goal.phase
        durable = _number(ratio(found, goal.ours, goal.theirs, durable_speed))
        verdict = _verdict(ratio(found, goal.ours, goal.theirs), goal.ratio)
        lines.append(f"| {goal.ours} / {goal.theirs}: {where} | {goal.ratio} | {durable} | {verdict} |")
    limits: list[tuple[str, float, float | None]] = []
    if part == "metadata":
        for phase, threads, most in CPU_GOALS:
            cpu = _median(groups.get((part, threads, phase), {}).get("keelfs", {}), "cpu_s_per_1000")
            limits.append((f"CPU-s per 1000 {phase}, {threads} threads", most, cpu))
    if part == "modes":
        cpu = ratio(groups.get((part, 0, "dirsync_create"), {}), "keelfs3", "keelfs", lambda row: row["cpu_s_per_1000"])
        limits.append(("CPU of a lone durable create: keelfs3 / keelfs", CLUSTER_CPU_GOAL, cpu))
    return lines + [f"| {what} | at most {most} | - | {_verdict(cpu, most, at_most=True)} |" for what, most, cpu in limits]


def systems_table(groups: dict[Key, BySystem], part: str) -> list[str]:
    """Every phase of a part: each system's median, the time of the barrier, p99 and cost."""
    _, unit, cost, cost_title = TABLES[part]
    phases = {key[1:]: by_system for key, by_system in groups.items() if key[0] == part}
    systems = [name for name in SYSTEMS if any(name in by_system for by_system in phases.values())]
    main = [name for name in systems if name in ("juicefs", "keelfs", "keelfs3")]
    titles = [unit, "threads", *systems, "keelfs p99 ms", "barrier ms: keelfs, keelfs3", f"{cost_title}: {', '.join(main)}"]
    lines = [f"| {' | '.join(titles)} |", "|---" * len(titles) + "|"]
    for (threads, phase), by_system in phases.items():
        field = "seconds" if unit == "seconds" else "ops_s"
        cells = [_number(_median(by_system.get(name, {}), field)) for name in systems]
        p99 = _median(by_system.get("keelfs", {}), "p99_us")
        cells.append("-" if p99 is None else f"{p99 / 1000:.2f}")
        cells.append(", ".join(_barrier_ms(by_system.get(name, {})) for name in ("keelfs", "keelfs3")))
        cells.append(", ".join(_number(_median(by_system.get(name, {}), cost)) for name in main))
        lines.append(f"| {phase} | {threads or '-'} | {' | '.join(cells)} |")
    return lines


def _barrier_ms(rows: dict[int, dict[str, Any]]) -> str:
    waits_s = [row["durable_s"] - row["seconds"] for row in rows.values() if "durable_s" in row]
    return f"{statistics.median(waits_s) * 1000:,.0f}" if waits_s else "-"


def presigned_table(rows: list[dict[str, Any]]) -> list[str]:
    """The speed of each phase compared with direct keys, as bench/presigned.py has computed it."""
    found = {(row["system"], row["phase"]): row["of_direct"] for row in rows if "of_direct" in row}
    lines = [
        f"| {way} / direct: {phase} | {PRESIGNED_GOAL} | {_verdict(value, PRESIGNED_GOAL)} |"
        for (way, phase), value in found.items()
    ]
    return ["| goal | wanted | measured | reached |", "|---" * 4 + "|", *lines]


def engines_table(rows: list[dict[str, Any]]) -> list[str]:
    """Every operation and load of the engines alone: medians over rounds."""
    groups: dict[tuple[str, str, int], list[dict[str, Any]]] = defaultdict(list)
    for row in rows:
        if row["part"] == "engine":
            groups[row["system"], row["op"], row["in_flight"]].append(row)
    lines = [
        "| engine | operation | in flight | ops/s | p50 us | p99 us | CPU us an operation | bytes an operation: wire, log |",
        "|---" * 8 + "|",
    ]
    for (system, op, in_flight), found in sorted(groups.items()):
        cells = [_number(statistics.median(row[field] for row in found)) for field in ("ops_s", "p50_us", "p99_us")]
        roles = found[-1]["cpu_us"]
        cpu = ", ".join(f"{role} {statistics.median(row['cpu_us'].get(role, 0.0) for row in found):.0f}" for role in roles)
        sizes = ", ".join(
            _number(statistics.median(row.get(field, 0.0) for row in found)) for field in ("wire_bytes", "log_bytes")
        )
        lines.append(f"| {system} | {op} | {in_flight} | {' | '.join(cells)} | {cpu} | {sizes} |")
    return lines


def cluster_goals(rows: list[dict[str, Any]]) -> list[str]:
    """What a cluster of three is to reach, each ratio formed within a round."""
    engines = {(row["system"], row["op"], row["in_flight"], row["round"]): row for row in rows if row["part"] == "engine"}
    limits = {
        (row["what"], row["round"]): row["p50_us"] for row in rows if row["part"] == "limits" and row["system"] == "keelfs3"
    }
    rounds = sorted({row["round"] for row in rows if row["part"] == "engine"})
    creates = [engines[key]["ops_s"] for n in rounds if (key := ("keelfs3", "create", 64, n)) in engines]
    to_etcd = [
        engines["keelfs3", "create", 64, n]["ops_s"] / engines["etcd3", "put", 64, n]["ops_s"]
        for n in rounds
        if ("keelfs3", "create", 64, n) in engines and ("etcd3", "put", 64, n) in engines
    ]
    to_limit = [
        engines["keelfs3", "create", 1, n]["p50_us"] / (limits["fdatasync", n] + limits["round trip", n])
        for n in rounds
        if ("keelfs3", "create", 1, n) in engines and {("fdatasync", n), ("round trip", n)} <= limits.keys()
    ]
    wanted: tuple[tuple[str, list[float], float, bool], ...] = (
        ("three nodes, 64 in flight: creates/s", creates, 9000.0, True),
        ("three nodes' creates / three etcd nodes' puts, 64 in flight", to_etcd, 1.0, True),
        ("p50 of a create alone / (fdatasync + round trip)", to_limit, 3.0, False),
    )
    lines = ["| goal of a cluster | wanted | measured | reached |", "|---|---|---|---|"]
    for what, values, bound, more in wanted:
        value = statistics.median(values) if values else None
        reached = "-" if value is None else "yes" if (value >= bound) == more else "**no**"
        lines.append(f"| {what} | at {'least' if more else 'most'} {bound:,.0f} | {_number(value)} | {reached} |")
    return lines


def stages_table(rows: list[dict[str, Any]]) -> list[str]:
    """Where the interpreter's time goes, by stage; the newest profile."""
    newest = {row["what"]: row["share"] for row in rows if row["part"] == "profile"}
    stages = list(dict.fromkeys(stage for share in newest.values() for stage in share))
    lines = [f"| stage | {' | '.join(newest)} |", "|---" * (1 + len(newest)) + "|"]
    lines += [f"| {stage} | {' | '.join(f'{share.get(stage, 0.0):.0%}' for share in newest.values())} |" for stage in stages]
    return lines


def facts_table(rows: list[dict[str, Any]]) -> list[str]:
    """What the capacity part found, the newest of each."""
    newest = {row["what"]: row for row in rows if row["part"] == "capacity"}
    lines = ["| figure | value | wanted |", "|---|---|---|"]
    lines += [
        f"| {row['what']} | {_number(row['value'])} {row['unit']} | {row.get('wanted', '-')} |" for row in newest.values()
    ]
    return lines


def _summary(rows: list[dict[str, Any]], setup: dict[str, Any] | None) -> str:
    """What the tables of one part rest on."""
    rounds = len({row.get("round", 0) for row in rows})
    text = f"Rounds: {rounds}. Errors: {sum(abs(row.get('errors', 0)) for row in rows)}."
    if setup is not None and any(row.get("system") == "juicefs" for row in rows):
        text += f" JuiceFS {setup['juicefs']}; both systems {'with' if setup['trash_days'] else 'without'} a trash."
    return text


def render(rows: list[dict[str, Any]]) -> str:
    """The generated part of docs/benchmarks.md: one section for each part."""
    groups = grouped(rows)
    sections = {part: (TABLES[part][0], [*goals_table(groups, part), "", *systems_table(groups, part)]) for part in TABLES}
    sections["engine"] = ("Engines alone", [*cluster_goals(rows), "", *engines_table(rows)])
    sections["presigned"] = ("Presigned URLs", presigned_table(rows))
    sections["profile"] = ("Where nodes spend their time", stages_table(rows))
    sections["capacity"] = ("Capacity", facts_table(rows))
    setup, setups = None, {}
    for row in rows:
        setup = setups[row["part"]] = row if row["part"] == "setup" else setup
    lines = []
    for part, (title, tables) in sections.items():
        own = [row for row in rows if row["part"] == part]
        lines += [f"### {title}", "", *([_summary(own, setups[part]), "", *tables] if own else [NOT_RECORDED]), ""]
    return "\n".join(lines)


def _sections(text: str) -> dict[str, str]:
    """Title -> body."""
    pieces = (piece.partition("\n") for piece in f"\n{text}".split("\n### ")[1:])
    return {title: body.strip() for title, _, body in pieces}


def write(document: Path, generated: str) -> None:
    """Replace the sections between the markers. A section without recorded rows keeps its tables, and says so."""
    sections = _sections(generated)
    for title, body in _sections(recorded("bench", document)).items():
        if sections.get(title) == NOT_RECORDED and body != NOT_RECORDED:
            sections[title] = KEPT + body.removeprefix(KEPT)
    record("bench", "\n\n".join(f"### {title}\n\n{body}" for title, body in sections.items()), document)
