"""Which tests each target of the Makefile runs, and how `.ci/test` spreads them over its workers. Paths are relative to tests/.

A group runs on one worker, in order. Each file is a group, because its tests may share a cluster.

    python -m tests.groups fast|mounting       prints the arguments for pytest
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Final

#: What mounts for real: every test whose file begins so.
REAL: Final = (
    "api/",
    "fuse/",
    "integration/",
    "pairs/",
    "system/",
    "ecosystem/",
    "group/test_group_mounts",
    "takeover/",
    "passthrough/test_mounts",
    "csi/test_node_calls",
    "csi/test_node_mounts",
    "fsck/live/",
    "encoding/test_live",
    "transfer/test_transfer_commands",
    "monitoring/test_live",
    "dashboard/test_browser",
    "keelfs/test_cli_",
    "keelfs/test_dead_mount",
)

#: The tests of `make test-sync`: they create volumes and mount them. The durability does not matter to the others.
MOUNTING: Final = (
    *("keelfs", "integration", "fuse", "pairs", "fsck", "jepsen", "monitoring", "dashboard", "activity", "ecosystem", "api"),
    *("gateway", "transfer", "test_docs_examples.py"),
)

#: The tests of `make check`, and patterns for the files among them that it leaves out.
FAST: Final = (
    *("base", "core", "contracts", "data", "fuseclient", "kernel", "metaserver", "raft", "warmup"),
    *("test_tidy.py", "test_docs_architecture.py", "test_example_runner.py"),
)
SLOW: Final = (
    *("metaserver/test_mirror*", "metaserver/test_relay.py", "*real_cluster.py", "*real_server.py", "*two_mounts.py"),
    *("*depth_and_links.py", "*restore_drill.py"),
)

#: Each of these folders is one group: its files share a fixture that is slow to start.
SHARED: Final = ("kubernetes/", "gateway/")

#: Each test of these files is a group: the tests are long and share nothing.
SPLIT: Final = ("test_docs_examples.py",)

#: The tests that mostly wait, for processes and their timers. The longest groups come first, so that none is left for the end.
WAITING: Final = (
    "kubernetes/",
    "pairs/",
    "system/",
    "integration/test_cluster_network.py",
    "fuse/test_fuse_programs.py",
    "dashboard/test_browser.py",
    "monitoring/test_live.py",
    "sim/test_sim_seeds.py",
    "integration/",
    "gateway/",
    "transfer/",
    "metaserver/",
    "takeover/",
    "fuse/",
    "test_docs_examples.py",
    "csi/",
    "jepsen/",
    "keelfs/",
    "ecosystem/",
    "bench/",
)
#: The run ends with files that compute, because these are short.
_WAITING_END: Final = 0.85


def group_of(path: str, test: str) -> str:
    if path in SPLIT:
        return f"{path}:{test}".replace("]", "")  # xdist takes no group whose name has this bracket
    return next((folder for folder in SHARED if path.startswith(folder)), path)


def places_of(paths: Iterable[str]) -> dict[str, float]:
    """When each file starts, from 0 to 1. Files that wait alternate with files that compute, so that no core is idle."""
    ranks = {path: next((rank for rank, start in enumerate(WAITING) if path.startswith(start)), None) for path in paths}
    waiting = sorted((path for path, rank in ranks.items() if rank is not None), key=ranks.__getitem__)
    computing = [path for path, rank in ranks.items() if rank is None]
    places = {path: number / len(computing) for number, path in enumerate(computing)}
    return places | {path: _WAITING_END * number / len(waiting) for number, path in enumerate(waiting)}


if __name__ == "__main__":
    paths, left_out = {"fast": (FAST, SLOW), "mounting": (MOUNTING, ())}[sys.argv[1]]
    print(*(f"tests/{path}" for path in paths), *(f"--ignore-glob='tests/{pattern}'" for pattern in left_out))
