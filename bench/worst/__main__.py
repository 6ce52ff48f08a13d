"""The worst input of every operation and admin call: `python -m bench.worst`. Exit code 1: a step took too long, or the volume
could not be backed up, restored and checked afterwards."""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Final

from bench.programs import BenchError
from bench.recording import record
from bench.worst.inputs import VOLUME, Inputs
from bench.worst.leader import leading
from bench.worst.table import ONCE, WITHOUT_ROW, WORST, names
from metaserver.core import model

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

STEP_MAX_S: Final = 0.050
#: A virtual machine stalls now and then for up to 100 ms, and counts that as CPU time. The table shows every try.
TRIES_MAX: Final = 3


def measure(inputs: Inputs, only: Sequence[str] = ()) -> Iterator[tuple[str, list[float]]]:
    """The names of each row, and the longest step of each try in seconds. Raises BenchError."""
    leader = inputs.leader
    for row in dict.fromkeys(WORST.values()):
        its = [name for name in names() if WORST.get(name) is row]
        if only and set(its).isdisjoint(only):
            continue
        tries: list[float] = []
        while not tries or (tries[-1] > STEP_MAX_S and len(tries) < TRIES_MAX and row not in ONCE):
            steps = row(inputs)
            next(steps)
            leader.longest_step_s()
            next(steps, None)
            tries.append(leader.longest_step_s())
        yield ", ".join(f"`{name}`" for name in its), tries
    leader.keelfs("fsck", leader.url(VOLUME), "--metadata-only")  # the slices have no objects


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.worst", description=__doc__)
    parser.add_argument("only", nargs="*", help="rows, by one of their names; default: all")
    parser.add_argument("--depth", type=int, default=model.DEPTH_MAX, help="of the directory trees")
    parser.add_argument("--links", type=int, default=model.NAMES_MAX, help="of one file; other counts follow it")
    parser.add_argument("--record", action="store_true", help="write the table into docs/BENCHMARKS.md")
    options = parser.parse_args(argv)
    lines, longest_s = ["| operation or call | longest step, ms | of the limit |", "|---|---|---|"], 0.0
    print(*lines, sep="\n")
    try:
        with (
            tempfile.TemporaryDirectory(dir="/var/tmp") as home,
            leading(Path(home)) as leader,
            closing(Inputs(leader, options.depth, options.links)) as inputs,
        ):
            for title, tries in measure(inputs, options.only):
                step_s, shown = min(tries), ", ".join(f"{one * 1e3:.0f}" for one in tries)
                mark, longest_s = "**" * (step_s > STEP_MAX_S), max(longest_s, step_s)
                lines.append(f"| {title} | {shown} | {mark}{step_s / STEP_MAX_S:.2f}{mark} |")
                print(lines[-1], flush=True)
    except BenchError as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    notes = [f"Depth {options.depth}, {options.links} links, {os.cpu_count()} cores. Without a row of their own:"]
    notes += [f"- {', '.join(f'`{name}`' for name in its)}: {why}." for why, its in WITHOUT_ROW.items()]
    print("", *notes, sep="\n")
    if options.record:
        record("worst", "\n".join([*lines, "", *notes]))
    return int(longest_s > STEP_MAX_S)


if __name__ == "__main__":
    sys.exit(main())
