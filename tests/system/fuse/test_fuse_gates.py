"""Mounts that change one directory at once neither wait for each other nor show old names (fuseclient/kernel/gates.py)."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from keelfs.fuseclient.kernel.callers import state_in
from tests.kit.real.cluster import Cluster, frozen
from tests.kit.waiting import DEADLINE_S, wait_for
from tests.system.fuse import endless_names

pytestmark = [pytest.mark.full, pytest.mark.needs("fuse", "kernel-stacks")]

RANKS = 4
CHANGES: dict[str, Callable[[Path], object]] = {
    "rename": lambda file: file.rename(file.with_name("published")),
    "unlink": Path.unlink,
    "create": lambda file: file.with_suffix(".new").touch(),
    "mkdir": lambda file: file.with_suffix(".new").mkdir(),
    "link": lambda file: os.link(file, file.with_suffix(".new")),
    "setattr": lambda file: file.parent.chmod(0o750),
}


@pytest.fixture(scope="module")
def mounts(cluster: Cluster) -> Iterator[list[Path]]:
    """Two mounts on which neither cached names nor the waits for their invalidation time out."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster, "mount_patch", endless_names.__name__)
        tops = [cluster.mount(name, "--entry-cache", "1h", "--attr-cache", "1h", "-o", "dirsync") for name in ("left", "right")]
    yield tops
    for top in tops:
        cluster.unmount(top.name)


def is_in_call(thread: int) -> bool:
    """Whether a thread waits for the mount, or for the lock of a directory."""
    return "fuse_" in Path(f"/proc/{thread}/stack").read_text() or state_in(Path(f"/proc/{thread}/status")) == "D"


@pytest.mark.parametrize("kind", CHANGES)
def test_a_mount_acknowledges_invalidations_while_its_own_calls_lock_the_directory(
    cluster: Cluster, here: Path, mounts: list[Path], kind: str
) -> None:
    """Regression: each mount waited for a second, and then acknowledged although its kernel still had the name cached."""
    for name in ("published", *(f"{side}-{rank}" for side in range(2) for rank in range(RANKS))):
        (here / name).touch()
    tops = [top / here.name for top in mounts]
    for top in tops:
        for file in top.iterdir():
            file.stat()
    threads: dict[tuple[int, int], int] = {}

    def run(side: int, rank: int) -> None:
        threads[side, rank], name = threading.get_native_id(), f"{side}-{rank}"
        CHANGES[kind](tops[side] / name)
        if kind not in ("rename", "unlink"):
            (tops[side] / name).unlink()
        with pytest.raises(FileNotFoundError):
            os.close(os.open(tops[1 - side] / name, os.O_PATH))  # O_PATH needs only the cached name

    with ThreadPoolExecutor(2 * RANKS) as pool:
        with frozen(cluster.server.pid):
            calls = [pool.submit(run, side, rank) for side in range(2) for rank in range(RANKS)]
            wait_for(lambda: len(threads) == len(calls) and all(map(is_in_call, threads.values())), "all calls to wait")
        for call in calls:
            call.result(DEADLINE_S)
    assert "acknowledges too slowly" not in cluster.log("n1")
