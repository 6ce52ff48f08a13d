"""Which tests each target of the Makefile runs, and how `.ci/test` spreads them over its workers. Paths are relative to tests/.

A group runs on one worker, in order. Each file is a group, because its tests may share a cluster.

    python -m tests.groups       prints the options with which `make check` leaves out slow tests
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

#: The tests in these folders start real servers, and may mount.
REAL: Final = ("system/", "pairs/")

#: What `make check` leaves out of tests/unit.
SLOW: Final = (
    *(f"admin/{part}*" for part in ("test_", "doctor/", "fsck/", "node/", "stores/test_mirror", "stores/test_store")),
    *("bench/*", "cli/*", "csi/*", "dashboard/*", "jepsen/*", "client/group/*", "objects/cloud/*"),
    *(f"metaserver/{part}/*" for part in ("access", "activity", "backup", "groups", "mirror")),
    *("*real_cluster.py", "*two_mounts.py", "*depth_and_links.py", "*restore_drill.py"),
)

#: Each of these folders is one group: its files share a fixture that is slow to start.
SHARED: Final = ("kubernetes/", "system/gateway/")

#: Each test of these files is a group: the tests are long and share nothing.
SPLIT: Final = (
    "pairs/test_stages.py",
    "system/test_docs_examples.py",
    "system/test_released_docs.py",
    "system/whole/test_system.py",
    "system/jepsen/test_jepsen_defects.py",
    "sim/test_sim_coherence.py",
)

#: The tests that mostly wait, for processes and their timers. The longest groups come first, so that none is left for the end.
WAITING: Final = (
    *("kubernetes/", "pairs/", "system/whole/", "system/jepsen/", "system/dashboard/", "system/cluster/", "system/gateway/"),
    *("system/test_docs_examples.py", "system/fuse/", "unit/metaserver/mirror/", "unit/csi/", "system/"),
)
#: The fraction of the run by which all WAITING files have started. The run ends with CPU-bound files, because they are short.
_WAITING_END: Final = 0.85


def group_of(path: str, test: str) -> str:
    if path in SPLIT:
        return f"{path}:{test}".replace("]", "")  # xdist does not accept this bracket in a group's name
    return next((folder for folder in SHARED if path.startswith(folder)), path)


def start_positions(paths: Iterable[str]) -> dict[str, float]:
    """Return each file's position in the run, from 0 to 1. Waiting and CPU-bound files alternate, so that no core is idle."""
    ranks = {path: next((rank for rank, prefix in enumerate(WAITING) if path.startswith(prefix)), None) for path in paths}
    waiting = sorted((path for path, rank in ranks.items() if rank is not None), key=ranks.__getitem__)
    computing = [path for path, rank in ranks.items() if rank is None]
    positions = {path: number / len(computing) for number, path in enumerate(computing)}
    return positions | {path: _WAITING_END * number / len(waiting) for number, path in enumerate(waiting)}


if __name__ == "__main__":
    print(*(f"--ignore-glob='tests/unit/{pattern}'" for pattern in SLOW))
