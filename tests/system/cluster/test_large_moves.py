"""Moves of volumes that bench/filled_volume.py has filled, also between full disks. bench/pauses.py measures a larger one."""

from __future__ import annotations

import errno
import fcntl
import itertools
import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from bench import filled_volume
from tests.kit.outcomes import refused
from tests.kit.real.cluster import VOLUME, Cluster
from tests.kit.real.group_commands import create, volumes
from tests.kit.real.moving import Echo, move, repeating
from tests.kit.real.small_disk import MIB, fill, free_bytes, small_disk, write_and_sync
from tests.kit.waiting import let_pass, wait_for

pytestmark = [pytest.mark.full, pytest.mark.needs("fuse"), pytest.mark.rotating(2)]

FILES_EACH = 5000


@contextmanager
def filled(home: Path, files: int) -> Iterator[Cluster]:
    """Yield a server with two Raft groups, and a volume with `files` files in the first."""
    with Cluster(home, groups=2, options=("--session-ttl", "60s")) as cluster:
        cluster.start("--group", 1)
        assert cluster.server.stop() == 0
        filled_volume.fill(cluster.data(), VOLUME, files // FILES_EACH, FILES_EACH, objects=home / "objects")
        cluster.server.start()
        yield cluster


@contextmanager
def on_two_disks(home: Path) -> Iterator[tuple[Cluster, Path, Path]]:
    with (
        small_disk(home / "n1", 300) as source,
        small_disk(source / "groups", 500) as target,
        filled(home, 2 * FILES_EACH) as cluster,
    ):
        yield cluster, source, target


def require_clean(cluster: Cluster) -> None:
    assert json.loads(cluster.keelfs("fsck", f"keel://{cluster.address}", "--json").stdout)["clean"]


@pytest.mark.parametrize("free_mib", [68, 260], ids=["at the start", "during the copy"])
def test_a_move_leaves_space_for_the_other_volumes_of_its_target(home: Path, free_mib: int) -> None:
    with on_two_disks(home) as (cluster, _, target):
        create(cluster, "other", 2)
        moved, other = cluster.mount("moved"), cluster.mount("other", url=cluster.url_of("other"))
        fill(target, leave=free_mib * MIB)
        with repeating(lambda: (write_and_sync(other / "file", b"more"), let_pass(0.1, "the probe must not be the load"))):
            failed = cluster.keelfs("volume", "move", cluster.url, "--group", 2, check=False)
        assert failed.returncode
        assert "is in Raft group 1, because the move was aborted: Raft group 2 refuses: its disk" in failed.stderr
        assert (volumes(cluster, 1), volumes(cluster, 2)) == ([VOLUME], ["other"])
        for top in (moved, other):
            write_and_sync(top / "after", b"more")
        print(f"{free_bytes(target) / MIB:.0f} MiB are free: {failed.stderr}")
        (target / "ballast").unlink()
        move(cluster, 2)
        require_clean(cluster)


@pytest.mark.parametrize("free_mib", [40, 0])
def test_a_volume_moves_off_a_full_disk(home: Path, free_mib: int) -> None:
    with on_two_disks(home) as (cluster, source, _):
        top = cluster.mount("mnt")
        fill(source, leave=free_mib * MIB)
        wait_for(lambda: cluster.status()["read_only"], "the server to notice that space is short")
        assert refused((top / "new").touch) == errno.ENOSPC
        move(cluster, 2)
        write_and_sync(top / "new", b"more")
        assert (volumes(cluster, 1), volumes(cluster, 2)) == ([], [VOLUME])
        print(f"{free_bytes(source) / MIB:.0f} MiB are free")
        (source / "ballast").unlink()
        require_clean(cluster)


def test_a_large_volume_moves_under_writes(home: Path) -> None:
    files = 2 * FILES_EACH
    with filled(home, files) as cluster:
        first_mount, second_mount = cluster.mount("one"), cluster.mount("other")
        lock_operations, echo = itertools.cycle((fcntl.LOCK_EX, fcntl.LOCK_UN)), Echo(first_mount, second_mount)

        def probe() -> None:
            fcntl.flock(probed, next(lock_operations))  # one request, which the servers have to log
            let_pass(0.01, "the probe must not be the load")

        def write() -> None:
            echo()
            (first_mount / f"d{echo.count % (files // FILES_EACH):07}" / f"new{echo.count}").write_text(str(echo.count))
            let_pass(0.05, "the same")

        with (second_mount / "d0000000/f0000001").open("r+b") as probed, repeating(probe, write):
            move(cluster, 2)
        for count in range(1, echo.count + 1):
            assert (second_mount / f"d{count % (files // FILES_EACH):07}" / f"new{count}").read_text() == str(count)
        report = json.loads(cluster.keelfs("fsck", cluster.url, "--json").stdout)
        assert (report["clean"], report["inodes"] > files + echo.count) == (True, True), report
        require_clean(cluster)
