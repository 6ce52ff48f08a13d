"""`python -m tests.kernels [--kernels=5.10,6.1] [TEST...]`: the tests of the mount on Debian's kernels. Needs root.

Without tests, it runs those of PARTS. Each part has its own guest, and its output in build/kernels/results.
"""

from __future__ import annotations

import argparse
import os
import queue
import sys
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final
from xml.etree import ElementTree

from tests.kernels import guest

_FUSE: Final = "tests/system/fuse/test_fuse_{}.py"
_TAKEOVER: Final = "tests/system/fuseclient/takeover/test_{}.py"
#: The arguments of .ci/test: all short tests of the mount, and the long ones about what differs between kernels.
PARTS: Final = {
    "takeover": [
        "--full",
        "-mfull",
        *map(_TAKEOVER.format, ("holder", "state", "kill_points")),
        "-k",
        "not (every_step or mirror or stream or [sync)",
    ],
    "short": ["tests/system/fuse"],
    "long": [
        "--full",
        "-mfull",
        *map(_FUSE.format, ("acl", "overlay", "set_id", "privileges", "pods", "submounts", "coherence", "write_modes")),
    ],
    "driver": ["tests/system/fuseclient"],
}
_PART_LIMIT_S: Final = 30 * 60


def run_part(kernel: str, name: str, arguments: Sequence[str], cpus: queue.SimpleQueue[int]) -> Counter[str]:
    """Run some tests in a new guest, print the failures, and return the number of tests for each outcome."""
    job, cpu, began_s = guest.HOME / "results" / f"{kernel}-{name}", cpus.get(), time.monotonic()
    command = [
        ".ci/test",
        "-n0",
        "-v",
        "-rfEs",
        "--tb=short",
        "--seed=0",
        "-pno:cacheprovider",
        "--junitxml=/run/job/tests.xml",
    ]
    try:
        code = guest.boot(kernel, [*command, *arguments], job, cpu, _PART_LIMIT_S)
    finally:
        cpus.put(cpu)
    if code not in (0, 1) or not (job / "tests.xml").exists():
        print(f"Linux {kernel}, {name}: the tests did not run to their end; see {job}/log", flush=True)
        return Counter(failed=1)
    outcomes: Counter[str] = Counter()
    for case in ElementTree.parse(job / "tests.xml").iterfind(".//testcase"):
        tags = {child.tag for child in case}
        if tags & {"failure", "error"}:
            outcomes["failed"] += 1
            print(f"Linux {kernel}: {case.get('name')} failed; see {job}/log")
        else:
            outcomes["skipped" if "skipped" in tags else "passed"] += 1
    outcomes["failed"] = max(outcomes["failed"], code)
    release = (job / "release").read_text().strip()
    print(f"Linux {release}, {name}: {_summary(outcomes)} in {time.monotonic() - began_s:.0f} s", flush=True)
    return outcomes


def _summary(outcomes: Counter[str]) -> str:
    return ", ".join(f"{outcomes[outcome]} {outcome}" for outcome in ("passed", "failed", "skipped"))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.kernels", description=__doc__)
    parser.add_argument("--kernels", type=lambda text: text.split(","), default=[*guest.SUITES])
    options, tests = parser.parse_known_args()
    if not {*options.kernels} <= guest.SUITES.keys():
        parser.error(f"the kernels are {', '.join(guest.SUITES)}")
    if os.geteuid():
        parser.error("the guests need root to read this machine's files; use sudo")
    if any(guest.HOME.is_relative_to(path) for path in ("/tmp", "/var/tmp")):
        parser.error("the guests have their own /tmp and /var/tmp, which hide this clone; move it elsewhere")
    for kernel in options.kernels:
        guest.prepare(kernel)
    parts = {"chosen": ["--full", *tests]} if tests else PARTS
    cpus: queue.SimpleQueue[int] = queue.SimpleQueue()
    for cpu in sorted(os.sched_getaffinity(0)):
        cpus.put(cpu)
    with ThreadPoolExecutor(cpus.qsize()) as pool:
        runs = [(kernel, pool.submit(run_part, kernel, *part, cpus)) for part in parts.items() for kernel in options.kernels]
    totals: dict[str, Counter[str]] = {kernel: Counter() for kernel in options.kernels}
    for kernel, outcomes in runs:
        totals[kernel].update(outcomes.result())
    for kernel, total in totals.items():
        print(f"Linux {kernel}: {_summary(total)}")
    return int(any(total["failed"] or not total["passed"] for total in totals.values()))


if __name__ == "__main__":
    sys.exit(main())
