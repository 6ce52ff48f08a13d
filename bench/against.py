"""`python -m bench.against --with CHECKOUT [PART...]`: this checkout's wall times beside those of others. Needs root.

It runs the commands of `bench.tools`, and single operations from many threads. The servers are as distant as there, because CPU
time hides round trips. The other checkouts use this one's Python libraries.
"""

from __future__ import annotations

import argparse
import sys
from dataclasses import replace
from pathlib import Path
from typing import Final

from bench import peers
from bench.programs import interleaved
from bench.tools import costs
from bench.tools.workloads import OPERATIONS, TOOLS

_WORKLOADS: Final = (*TOOLS, *OPERATIONS)


def parse_options() -> argparse.Namespace:
    parts = list(dict.fromkeys(workload.tool for workload in _WORKLOADS))
    parser = peers.parser_for("against", __doc__, parts, can_record=False)
    add = parser.add_argument
    add("--with", dest="others", type=Path, action="append", required=True, metavar="CHECKOUT", help="may be repeated")
    add("--rounds", type=int, default=3, help="number of rounds; the median is reported")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    for other in options.others:
        if not (other / "keelfs").is_dir():
            parser.error(f"{other} is not a checkout of KeelFS")
    return options


def _describe(cost: costs.Cost) -> str:
    return f"{cost.seconds:.2f} s, {cost.messages:,} round trips, {cost.uploads:,} uploads"


def compare(options: argparse.Namespace) -> None:
    """Run all rounds, and print the table. Raises BenchError, HarnessError."""
    settings = costs.distant(options.home, options.minio, options.scale)
    workloads = [workload for workload in _WORKLOADS if workload.tool in options.parts]
    checkouts = {"here": peers.ROOT} | {str(other): other.resolve() for other in options.others}
    rounds: dict[str, list[list[costs.Cost]]] = {name: [] for name in checkouts}
    with costs.inputs_for(workloads, settings) as inputs:
        for _, name in interleaved(list(checkouts), options.rounds):
            rounds[name].append(costs.measure(replace(settings, checkout=checkouts[name]), costs.keelfs, workloads, inputs))
    print(f"| command | {' | '.join(checkouts)} |\n{'|---' * (len(checkouts) + 1)}|")
    for index, workload in enumerate(workloads):
        here, *others = (costs.median([results[index] for results in rounds[name]]) for name in checkouts)
        cells = [f"{_describe(other)}: **{here.seconds / other.seconds:.2f}**" for other in others]
        print(f"| {workload.title} | {_describe(here)} | {' | '.join(cells)} |")
    print(f"\nA ratio above 1 means that this checkout is slower. Rounds: {options.rounds}. {costs.DISTANCES}")


if __name__ == "__main__":
    sys.exit(peers.exit_code(compare, parse_options()))
