"""`keelfs fsck` on volumes in use: it reports no false positives, and repairs while clients write."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from keelfs.admin.fsck.run import FsckOptions
from keelfs.cli.commands.fsck import _check_cluster, volume_of
from tests.kit.real.cluster import Cluster, keelfs
from tests.kit.waiting import wait_for
from tests.system.admin.fsck.damage import damage
from tests.system.admin.fsck.writers import Writers

pytestmark = pytest.mark.full

ROUNDS = 2


def fsck(*arguments: object) -> tuple[int, dict[str, Any]]:
    process = keelfs("fsck", *arguments, "--json", check=False)
    assert process.stdout, process.stderr
    return process.returncode, json.loads(process.stdout)


def test_fsck_of_a_mountpoint_sees_a_file_that_was_just_closed(cluster: Cluster) -> None:
    top = cluster.mountpoint / "unsynced"
    top.mkdir()
    (top / "first").touch()
    options = FsckOptions(volume_of(str(top)))
    before = _check_cluster(str(top), "", None, None, options)
    (top / "second").write_bytes(bytes(100_000))
    assert _check_cluster(str(top), "", None, None, options).inodes == before.inodes + 1


def test_fsck_finds_a_healthy_volume_clean_under_load(cluster: Cluster) -> None:
    with Writers(cluster.mountpoint, 3) as writers:
        for _ in range(ROUNDS):
            before = writers.steps
            code, report = fsck(cluster.mountpoint, "--deep")
            assert (code, report["findings"], report["trouble"]) == (0, [], [])
            assert writers.steps > before, "nobody wrote meanwhile"
    assert not writers.errors


def test_fsck_repairs_a_volume_during_concurrent_writes(home: Path) -> None:
    with Cluster(home) as cluster:
        cluster.start_mounted()
        quiet = cluster.mountpoint / "quiet"
        quiet.mkdir()
        (quiet / "nameless").write_bytes(b"whole" * 30_000)
        (quiet / "counted").write_bytes(b"counted")
        cluster.unmount("mnt")
        assert cluster.server.stop() == 0
        damage(home / "n1")
        cluster.server.start()
        cluster.mount("mnt")
        assert (quiet / "counted").stat().st_nlink == 5
        with Writers(cluster.mountpoint, 2) as writers:
            code, planned = fsck(cluster.mountpoint, "--repair")
            assert (code, planned["repair"]["repaired"]) == (4, 0)
            assert {"I3", "I14", "I27"} <= planned["counts"].keys()
            code, repaired = fsck(cluster.mountpoint, "--repair", "--yes")
            assert code == 1, repaired
            assert fsck(cluster.mountpoint)[0] == 0
        assert not writers.errors
        assert writers.steps
        wait_for(lambda: (quiet / "counted").stat().st_nlink == 1, "the mount to learn of the repair")
        (recovered,) = (cluster.mountpoint / "lost+found").iterdir()
        assert recovered.read_bytes() == b"whole" * 30_000
