"""A mirror of a mirror, which copies the data of one directory, with real processes.

Writes through its mount reach all sites, and the directory survives the loss of the source and its store.
"""

from __future__ import annotations

import json
import random
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.kit.real.cluster import VOLUME, Cluster, keelfs
from tests.kit.trees import sums
from tests.kit.waiting import wait_for


def status(mirror: Cluster) -> dict[str, object]:
    document: dict[str, object] = json.loads(keelfs("mirror", "status", mirror.address, "--json").stdout)
    return document


@pytest.mark.full
def test_a_chained_mirror_keeps_its_copied_directory_when_the_source_is_lost(home: Path) -> None:
    rng = random.Random(5)
    with Cluster(home) as cluster, ExitStack() as stack:
        cluster.start("--block-size", "1MiB")
        home = cluster.mount("mnt")
        for name in ("kept", "rest"):
            (home / name).mkdir()
            for number in range(3):
                (home / name / f"{name}{number}").write_bytes(rng.randbytes(1_200_000))
        middle = stack.enter_context(cluster.mirror("middle"))
        middle.server.start()
        store_options = ("--store", f"file://{cluster.home}/own", "--only", f"{VOLUME}/kept")
        last = stack.enter_context(middle.mirror("last", *store_options))
        last.server.start()

        far_mount = cluster.mount("there", url=last.url)
        stack.callback(cluster.unmount, "there")
        (far_mount / "kept" / "written there").write_bytes(rng.randbytes(1_500_000))
        (home / "rest" / "rest0").rename(home / "kept" / "moved in")
        wait_for(lambda: (far_mount / "kept" / "moved in").exists(), "the third site to hear of it")
        expected = sums(home / "kept")
        assert sums(far_mount / "kept") == expected
        cluster.unmount("mnt")
        mirrors = json.loads(keelfs("mirror", "list", cluster.address, "--json").stdout)
        assert sorted(mirror["through"] for mirror in mirrors) == [
            "",
            f"127.0.0.1:{int(middle.address.rpartition(':')[2]) + 1}",
        ]
        end = cluster.status()["index_applied"]
        wait_for(lambda: int(str(status(last)["data_index"])) >= int(end), "the directory's data to be copied")  # type: ignore[call-overload]
        assert status(last)["only"] == [f"{VOLUME}/kept"]
        assert "missing" not in keelfs("fsck", last.url).stdout

        source = status(middle)["source_cluster"]
        cluster.server.stop()
        (cluster.home / "objects").rename(cluster.home / "gone")
        assert sums(far_mount / "kept") == expected
        keelfs("mirror", "promote", last.address, "--yes")
        (far_mount / "kept" / "after").write_bytes(b"it goes on")
        written = int(last.status()["index_applied"])
        wait_for(lambda: status(middle)["source_cluster"] != source, "the middle one to follow the promoted one")
        wait_for(lambda: int(str(status(middle)["index"])) >= written, "the middle one to catch up")
        (cluster.home / "gone").rename(cluster.home / "objects")  # uncopied data is read from the old store
        assert keelfs("fsck", "--deep", last.url).returncode == 0
        assert len(sums(far_mount / "rest")) == 2
