"""`keelfs fsck --resume` against a real server."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from keelfs.base.exit_codes import FsckExitCode
from tests.kit.real.cluster import Cluster


@pytest.mark.full
def test_fsck_resumes_after_a_store_outage_but_not_with_a_different_store(home: Path) -> None:
    with Cluster(home) as cluster:
        top = cluster.start_mounted("-o", "sync")
        (top / "old").write_bytes(bytes(100_000))
        store, command = Path(cluster.store.removeprefix("file://")), ("fsck", cluster.url, "--deep", "--json", "--resume")
        store.rename(home / "away")
        store.touch()
        failed = [cluster.keelfs(*command, home / name, check=False) for name in ("one", "two")]
        assert [process.returncode for process in failed] == [FsckExitCode.OPERATIONAL] * 2
        store.unlink()
        (home / "away").rename(store)
        (top / "new").mkdir()

        report = json.loads(cluster.keelfs(*command, home / "one").stdout)
        assert (report["clean"], report["objects"], report["index"]) == (True, 1, json.loads(failed[0].stdout)["index"])
        assert not any((home / "one").iterdir())
        cluster.keelfs("volume", "set", cluster.url, "--store", f"file://{home}/moved")
        assert "belongs to another" in cluster.keelfs(*command, home / "two", check=False).stderr
