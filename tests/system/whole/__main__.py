"""`python -m tests.system.whole [--seconds N] [--seed S] [--defect NAME]`: one run, as root. A failure keeps its folder."""

from __future__ import annotations

import argparse
import os
import secrets
import shutil
import sys
import tempfile
import traceback
from contextlib import closing
from pathlib import Path

import keelfs.metaserver  # noqa: F401  # first, because it sets gRPC up as in a server or a command
from tests import own_mounts
from tests.kit.real.cluster import SUITE_SETTINGS
from tests.kit.real.zygote import zygote
from tests.system.whole import plan
from tests.system.whole.defects import DEFECTS
from tests.system.whole.run import Failure, Run, for_seconds


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.system.whole", description="The random test of the whole system.")
    parser.add_argument("--seconds", type=float, default=3600, help="how long to draw steps")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**6), help="the same seed gives the same steps")
    parser.add_argument("--defect", choices=DEFECTS, default="", metavar="NAME", help=f"plant one of: {', '.join(DEFECTS)}")
    options = parser.parse_args()
    own_mounts.enter_namespace()
    os.environ.update(SUITE_SETTINGS)
    home = Path(tempfile.mkdtemp(prefix="keel-system-", dir=os.environ.get("KEELFS_TEST_DIR", "/var/tmp")))
    print(f"seed {options.seed}, in {home}", flush=True)
    run = Run(home, options.seed, options.defect)
    with closing(zygote()):
        try:
            run.play(for_seconds(plan.at_random(options.seed), options.seconds))
        except Failure:
            traceback.print_exc()
            print(f"{home} has the logs, the model, and all steps in steps.txt", file=sys.stderr)
            return 1
    shutil.rmtree(home)
    print(f"passed: {run.used.total()} steps;", ", ".join(f"{name} {count}" for name, count in run.used.most_common()))
    print(*run.summary(), sep="\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
