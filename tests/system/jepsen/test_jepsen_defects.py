"""jepsen finds each of its planted defects, in a real cluster."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from jepsen.checkers.checkpoints import WHOLE
from jepsen.checkers.trees import KEPT as NO_PREFIX
from jepsen.defects import DEFECTS
from jepsen.nemeses import NEMESES

pytestmark = [pytest.mark.needs("fuse", "network", "disks"), pytest.mark.full]

OLD_STATE = "no mount shows an old state"
REFUSED = "no valid change is refused"
LOST_NAMES = {"made is there", "removed is gone"}
#: Mounts refuse servers that have lost acknowledged changes, so their programs may hang instead of seeing the loss.
LOST_LOG = LOST_NAMES | {"everything ends"}

#: For each defect, the laws of which one must be violated. Accepting any violation would be too weak, because a patch that no
#: longer fits the code also causes one by crashing its server.
LAWS = {
    "never-syncs": LOST_LOG,
    "writes-to-memory": LOST_LOG,
    "reads-alone": {"linearizable"},
    "commits-alone": LOST_LOG,
    "forgets-answers": {"linearizable"},
    "forgets-request-ids": {"linearizable"},
    "locks-for-all": {"one holder"},
    "reaps-too-early": {"no error reaches a program"},
    "trusts-the-clock": {"times are right in the end", "the trash keeps its files"},
    "no-quotas": {"limits hold"},
    "numbers-again": {"numbers are unique"},
    "drops-writes": {"linearizable"},
    "skips-changes": {"acknowledged is kept"},
    "answers-behind": {"acknowledged is kept"},
    "answers-from-old-state": {OLD_STATE, REFUSED},
    "reads-without-lease": {OLD_STATE, REFUSED},
    "saves-no-data": {"a snapshot shows one moment"},
    "ignores-claims": {"a name has one owner"},
    "overlooks-leases": {"a snapshot has what was closed before its creation"},
    "leaves-changes-behind": LOST_NAMES,
    "reaps-on-arrival": {"no error reaches a program"},
    "archives-late": {"only the last 10 s before a loss are lost"},
    "renames-without-flush": {WHOLE},
    "drops-held-changes": {NO_PREFIX},
    "answers-before-leader": {WHOLE},
    "hears-nothing": LOST_NAMES,
    "closes-too-early": {"replaced as a whole"},
    "acknowledges-too-early": {OLD_STATE},
    "returns-too-early": {OLD_STATE, REFUSED},
    "ignores-recalls": {OLD_STATE, REFUSED},
    "sends-backwards": {NO_PREFIX, REFUSED},
    "creates-ahead": {NO_PREFIX},
    "trusts-strangers": {"no wrong byte"},
    "trusts-members": {"no wrong byte"},
    "waits-for-members": {"delays are bounded"},
}


def shortest_run_s(nemesis_name: str) -> float:
    """Return the length of a run that has room for one fault."""
    nemesis = NEMESES[nemesis_name]
    return 4 + (nemesis.quiet_s[0] + nemesis.lasts_s[1] if nemesis.faults else 0)


@pytest.mark.parametrize("name", DEFECTS)
def test_a_planted_defect_is_found(home: Path, name: str) -> None:
    """The first, short run finds most defects. Those that depend on a race get longer runs until one finds them."""
    defect = DEFECTS[name]
    for seed, extra_s in enumerate((0, 15, 30, 60, 60, 60), 1):
        results = home / f"results-{seed}"
        # As in jepsen/matrix.py: a mount namespace that another test creates must not keep a copy of this run's disks.
        command = ["unshare", "--mount", sys.executable, "-m", "jepsen", "run", defect.workload, defect.nemesis]
        command += [f"--defect={name}", f"--mounts-at={defect.mounts_at}", f"--seed={seed}", f"--results={results}"]
        command += [f"--seconds={shortest_run_s(defect.nemesis) + extra_s}"]
        run = subprocess.run(
            command, env=os.environ | {"KEELFS_TEST_DIR": str(home)}, capture_output=True, text=True, check=False
        )
        print(run.stderr, run.stdout)
        for summary in results.glob("*/summary.json"):
            if any(violation["law"] in LAWS[name] for violation in json.loads(summary.read_text())["violations"]):
                return
    pytest.fail(f"no run has violated one of {sorted(LAWS[name])}; see their output")
