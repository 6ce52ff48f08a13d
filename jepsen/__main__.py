"""`python -m jepsen run|list|check|report|matrix|table|health`: try what KeelFS promises, and judge what came of it.

docs/internals/jepsen.md says more.

Exit codes: 0 nothing is wrong; 1 a promise was broken; 2 wrong arguments, or this machine lacks something; 3 not decided; 4
the run itself failed.
"""

from __future__ import annotations

import argparse
import json
import math
import signal
import sys
from collections.abc import Sequence
from dataclasses import fields
from pathlib import Path
from typing import Any, Final

from jepsen import health, history, matrix, record, report
from jepsen.defects import DEFECTS
from jepsen.errors import HarnessError
from jepsen.judge import PASS, UNDECIDED, VIOLATION, judge
from jepsen.nemeses import NEMESES
from jepsen.run import ALL_NODES, CROWD, HISTORY, LEADER, Plan, run, why_not
from jepsen.summary import summarize
from jepsen.workloads import WORKLOADS
from keelfs.base.errors import ClientError

RESULTS: Final = Path(__file__).resolve().parent / "results"
CODES: Final = {PASS: 0, VIOLATION: 1, UNDECIDED: 3}
MISSING: Final = 2
FAILED: Final = 4
_SHOWN: Final = 3


def options_from(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m jepsen", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    commands = parser.add_subparsers(dest="command", required=True)
    one = commands.add_parser("run", help="one workload under one nemesis")
    one.add_argument("workload", choices=WORKLOADS, metavar="WORKLOAD", help="see 'list'")
    one.add_argument("nemesis", choices=NEMESES, metavar="NEMESIS", nargs="?", default="none", help="see 'list'; default: none")
    usual = Plan("")
    one.add_argument("--seed", type=int, default=usual.seed, help="of the faults and of what programs do")
    one.add_argument("--seconds", type=float, default=usual.seconds, help="how long programs work")
    one.add_argument("--nodes", type=int, choices=(1, 3, 5), default=usual.nodes)
    one.add_argument(
        "--groups", type=int, choices=range(1, 9), default=usual.groups, help="Raft groups; default: 1, or 3 if more are needed"
    )
    one.add_argument("--attached", default="", metavar="NAME", help="work below a junction, in a volume of this name")
    one.add_argument("--clients", type=int, default=usual.clients, help="mounts; default: 2, for coherence 3 or 4")
    one.add_argument(
        "--mounts-at", choices=(ALL_NODES, CROWD, LEADER), default=usual.mounts_at, help="which nodes serve the mounts"
    )
    one.add_argument("--subdir", default="", help="give each mount its own name, with a grant for only this directory")
    one.add_argument("--processes", type=int, default=usual.processes, help="on each mount")
    one.add_argument("--pause-ms", type=float, default=usual.pause_ms, help="between two operations of a process, on average")
    one.add_argument(
        "--defect", choices=DEFECTS, metavar="DEFECT", default="", help="break all nodes, or all mounts, on purpose"
    )
    many = commands.add_parser("matrix", help="many runs, one after the other, and the table of their results")
    many.add_argument(
        "which", choices=matrix.MATRICES, help="; ".join(f"{name}: {one.what}" for name, one in matrix.MATRICES.items())
    )
    many.add_argument("--seed", type=int, default=None, help="of the first run; drawn when not given")
    many.add_argument("--jobs", type=int, default=matrix.JOBS, help="runs side by side")
    many.add_argument("--seconds", type=float, help="of each run; default: as the matrix says")
    many.add_argument("--minutes", type=float, default=math.inf, help="again and again until then; default: all once")
    commands.add_parser("list", help="workloads, nemeses and defects")
    for name, what in (
        ("check", "judge a history again"),
        ("report", "write summary.json and report.html beside a history again"),
    ):
        command = commands.add_parser(name, help=what)
        command.add_argument("file", type=Path, help="history.jsonl, or the folder of a run")
    table = commands.add_parser(
        "table",
        help="add the runs to jepsen/recorded.jsonl, print the tables of all runs, and sum them up in docs/internals/jepsen.md",
    )
    table.add_argument("--docs", type=Path, default=RESULTS.parent.parent / "docs" / "internals/jepsen.md")
    verdicts = commands.add_parser("health", help="what `keelfs status` says under each fault, and how soon, as a table")
    verdicts.add_argument("faults", nargs="*", metavar="FAULT", help=f"default: all of {', '.join(health.EXPECTED)}")
    for command in (one, many, table, verdicts):
        command.add_argument("--results", type=Path, default=RESULTS, help="where runs are recorded")
    return parser.parse_args(argv)


def main(argv: Sequence[str] | None = None) -> int:
    """The exit code."""
    options = options_from(argv)
    if options.command == "list":
        show_list()
        return 0
    if options.command == "table":
        found = record.add(options.results)
        record.write_table(found, options.docs)
        print(record.render(found), end="")
        return 0
    if options.command in ("check", "report"):
        return judged(options.file, write=options.command == "report")
    if options.command == "health":
        return check_health(options.faults, options.results)
    if options.command == "matrix":
        return matrix.run_all(options.which, options.seed, options.results, options.jobs, options.seconds, options.minutes)
    plan = Plan(**{one.name: getattr(options, one.name) for one in fields(Plan)})
    if reason := why_not(plan):
        print(f"jepsen: {reason}", file=sys.stderr)
        return MISSING
    return run_one(plan, options.results)


def run_one(plan: Plan, results: Path) -> int:
    """A run with its verdict."""
    signal.signal(signal.SIGTERM, _interrupt)
    try:
        folder = run(plan, results, lambda line: print(line, file=sys.stderr, flush=True))
    except (HarnessError, ClientError) as error:
        print(f"jepsen: the run failed: {error}", file=sys.stderr)
        return FAILED
    except KeyboardInterrupt:
        print("jepsen: interrupted; everything is cleaned up", file=sys.stderr)
        return FAILED
    return judged(folder, write=True)


def check_health(faults: Sequence[str], results: Path) -> int:
    """Print the table of faults and verdicts."""
    signal.signal(signal.SIGTERM, _interrupt)
    plans = health.plans(faults)
    unknown = [f"there is no fault {name}; see --help" for name in faults if name not in health.EXPECTED]
    if reason := next(filter(None, [*unknown, *map(why_not, plans)]), ""):
        print(f"jepsen: {reason}", file=sys.stderr)
        return MISSING
    print(health.HEADER)
    code = CODES[PASS]
    for plan, chosen in plans.items():
        try:
            if not health.check(plan, chosen, results, lambda outcome: print(outcome, flush=True)):
                code = CODES[VIOLATION]
        except (HarnessError, ClientError) as error:
            print(f"jepsen: the run failed: {error}", file=sys.stderr)
            code = FAILED
    return code


def _interrupt(_signal: int, _frame: Any) -> None:
    raise KeyboardInterrupt


def judged(path: Path, *, write: bool) -> int:
    """Say what is wrong with a history, and write that down beside it."""
    file = path / HISTORY if path.is_dir() else path
    try:
        found = history.read(file)
    except (history.HistoryError, OSError) as error:
        print(f"jepsen: {error}", file=sys.stderr)
        return MISSING
    judgement = judge(found)
    summary = summarize(found, judgement)
    if write:
        (file.parent / "summary.json").write_text(json.dumps(summary, indent=2) + "\n")
        (file.parent / "report.html").write_text(report.render(found, judgement, summary))
        print(f"report: {file.parent / 'report.html'}")
    for violation in judgement.violations[:_SHOWN]:
        print(violation)
    if len(judgement.violations) > _SHOWN:
        print(f"and {len(judgement.violations) - _SHOWN} violations more")
    counts = " ".join(f"{kind}={count}" for kind, count in summary["operations"].items())
    faults = f"{len(summary['faults'])} faults"
    if idle := summary["without_effect"]:
        faults += f", {len(idle)} without effect"
    if proxied := summary["through_proxies"]:
        print("operations through proxies:", *(f"{node}={count}" for node, count in proxied.items()))
    print(
        f"{judgement.verdict}: {found.about['workload']} under {found.about['nemesis']}, {counts}, {faults}, "
        f"longest time without success {summary['longest_gap_s']:.2f} s{'; ' if judgement.why else ''}{judgement.why}"
    )
    return CODES[judgement.verdict]


def show_list() -> None:
    rows = [("workload", workload.name, workload.promise) for workload in WORKLOADS.values()]
    rows += [("nemesis", nemesis.name, nemesis.what) for nemesis in NEMESES.values()]
    rows += [("defect", defect.name, defect.what) for defect in DEFECTS.values()]
    for kind, name, what in rows:
        print(f"{kind:<9} {name:<16} {what}")


if __name__ == "__main__":
    sys.exit(main())
