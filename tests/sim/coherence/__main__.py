"""python -m tests.sim.coherence: mounts on all nodes under faults, in simulated time. The default is an hour, in 60 runs."""

from __future__ import annotations

import argparse
import gc
import os
import sys

from tests.sim.coherence import clocks


def main() -> int:
    gc.disable()  # it would run the `finally` blocks of killed processes, at arbitrary times
    clocks.install()
    from tests.sim.coherence.defects import DEFECTS
    from tests.sim.coherence.faults import BY_NAME
    from tests.sim.coherence.run import SINGLE_FAILURE, Plan, run_seed

    parser = argparse.ArgumentParser(prog="python -m tests.sim.coherence", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the seed of the first run")
    parser.add_argument("--count", type=int, default=60, help="the number of runs")
    parser.add_argument("--seconds", type=float, default=60.0, help="for how long new faults begin in each run")
    parser.add_argument("--mounts", type=int, help="default: 3 to 8, by the seed")
    faults = [*BY_NAME, SINGLE_FAILURE]
    parser.add_argument("--fault", action="append", default=[], choices=faults, help="begin with this fault; may be repeated")
    parser.add_argument("--defect", choices=DEFECTS, metavar="NAME", help=f"plant one of: {', '.join(DEFECTS)}")
    parser.add_argument("-v", "--verbose", action="store_true", help="print every event")
    options = parser.parse_args()
    if options.mounts is not None and options.mounts < 2:
        parser.error("--mounts must be at least 2, because one mount checks the changes of another")
    plan = Plan(options.seconds, options.mounts, options.fault, options.defect)
    failed = 0
    for seed in range(options.seed, options.seed + options.count):
        if not (child := os.fork()):
            passed, report = run_seed(seed, plan, options.verbose)
            print(report, flush=True)
            os._exit(not passed)
        failed += bool(os.waitpid(child, 0)[1])
    print(f"{options.count} seeds, {failed} failed; to repeat one, add: --seed SEED --count 1 -v")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
