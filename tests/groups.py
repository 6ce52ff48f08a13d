"""How `.ci/test` spreads the tests over its workers. Paths are relative to tests/.

A group runs on one worker, in order. Each file is a group, because its tests may share a cluster.
"""

from __future__ import annotations

from typing import Final

#: Each of these folders is one group: its files share a fixture that is slow to start.
SHARED: Final = ("kubernetes/", "gateway/")

#: Each test of these files is a group: the tests are long and share nothing.
SPLIT: Final = ("test_docs_examples.py",)

#: What starts first, so that no long group is left for the end. The rest follows; its groups are short.
FIRST: Final = (
    "kubernetes/",
    "pairs/",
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


def group_of(path: str, test: str) -> str:
    if path in SPLIT:
        return f"{path}:{test}".replace("]", "")  # xdist takes no group whose name has this bracket
    return next((folder for folder in SHARED if path.startswith(folder)), path)


def rank_of(path: str) -> int:
    """Lower ranks start earlier."""
    return next((rank for rank, start in enumerate(FIRST) if path.startswith(start)), len(FIRST))
