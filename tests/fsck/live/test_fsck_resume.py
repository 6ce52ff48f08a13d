"""`keelfs fsck --resume` against a real server."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from keelfs.admin.fsck.run import FsckOptions, run
from keelfs.admin.fsck.source import LiveCluster
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import FsckExitCode
from keelfs.base.saved_steps import saved_steps
from keelfs.base.terminal import byte_progress
from keelfs.core.cluster import moves
from tests.cluster import Cluster


def test_a_check_resumes_with_its_copy_when_the_store_is_back_but_not_in_another_store(home: Path) -> None:
    with Cluster(home) as cluster:
        top = cluster.start_mounted("-o", "sync")
        (top / "old").write_bytes(bytes(100_000))
        store, command = Path(cluster.store.removeprefix("file://")), ("fsck", cluster.url, "--deep", "--json", "--resume")
        store.rename(home / "away")
        store.touch()
        failed = [cluster.keelfs(*command, home / name, check=False) for name in ("one", "two")]
        assert [one.returncode for one in failed] == [FsckExitCode.OPERATIONAL] * 2
        store.unlink()
        (home / "away").rename(store)
        (top / "new").mkdir()

        found = json.loads(cluster.keelfs(*command, home / "one").stdout)
        assert (found["clean"], found["objects"], found["index"]) == (True, 1, json.loads(failed[0].stdout)["index"])
        assert not any((home / "one").iterdir())
        cluster.keelfs("volume", "set", cluster.url, "--store", f"file://{home}/moved")
        assert "belongs to another" in cluster.keelfs(*command, home / "two", check=False).stderr


def test_a_copy_from_during_a_move_is_neither_kept_nor_repaired(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with Cluster(home) as cluster:
        cluster.start()
        monkeypatch.setattr(moves, "incomplete", lambda txn: [1])
        with cluster.admin() as client, saved_steps(home / "saved", "fsck", print) as steps:
            source = LiveCluster(client, cluster.connect, steps)
            with pytest.raises(ClientError, match="is moving"):
                run(source, FsckOptions(repair=True, saved=steps), byte_progress, print)
        assert not any((home / "saved").iterdir())
        refused = cluster.keelfs("fsck", cluster.url, "--repair", "--yes", "--resume", home / "saved", check=False)
        assert refused.returncode == FsckExitCode.USAGE
