"""python -m tests.sim.coherence: mounts on all nodes under faults, in simulated time. The default is an hour, in 60 runs."""

from __future__ import annotations

import argparse
import gc
import os
import sys

from jepsen.defects import DEFECTS
from tests.sim.coherence import clocks


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.coherence", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="of the first run")
    parser.add_argument("--count", type=int, default=60, help="runs")
    parser.add_argument("--seconds", type=float, default=60.0, help="of each run")
    parser.add_argument("--defect", default="", choices=DEFECTS, metavar="NAME", help="plant one of jepsen's")
    parser.add_argument("-v", "--verbose", action="store_true", help="print every event")
    options = parser.parse_args()
    gc.disable()  # it would run the `finally` blocks of killed processes, at arbitrary times
    clocks.install()
    from tests.sim.coherence.run import run_seed

    failed = 0
    for seed in range(options.seed, options.seed + options.count):
        if not (child := os.fork()):
            passed, report = run_seed(seed, options.seconds, options.defect, options.verbose)
            print(report, flush=True)
            os._exit(not passed)
        failed += bool(os.waitpid(child, 0)[1])
    print(f"{options.count} seeds, {failed} failed; to repeat one, add: --seed SEED --count 1 -v")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
