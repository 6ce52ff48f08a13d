"""Full disks: the server's, the store's, and the volume's own limit. Clients get ENOSPC, nothing is lost, and work resumes."""

from __future__ import annotations

import errno
import os
import random
from pathlib import Path

import pytest

from tests.kit.outcomes import refused
from tests.kit.real.cluster import Cluster
from tests.kit.real.offline import violations
from tests.kit.real.small_disk import MIB, fill, free_bytes, small_disk, write_and_sync
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full


def noise(size: int, seed: int = 0) -> bytes:
    return random.Random(seed).randbytes(size)


@pytest.mark.parametrize("kind", ["tmpfs", "ext4"])
def test_a_full_server_disk_refuses_writes_allows_deletes_and_loses_nothing(home: Path, kind: str) -> None:
    with small_disk(home / "n1", 300, kind) as disk, Cluster(home) as cluster:
        cluster.start_mounted()
        top = cluster.mountpoint
        for number in range(60):
            (top / f"f{number:02}").write_bytes(noise(number * 300, number))

        fill(disk, leave=40 * MIB)
        wait_for(lambda: cluster.status()["read_only"], "the server to notice that space is short")
        assert "nearly full" in cluster.status()["read_only_reason"]
        assert refused(lambda: (top / "new").touch()) == errno.ENOSPC
        assert refused(lambda: (top / "newdir").mkdir()) == errno.ENOSPC
        assert refused(lambda: os.symlink("x", top / "newlink")) == errno.ENOSPC
        assert refused(lambda: write_and_sync(top / "f10", b"more")) == errno.ENOSPC
        assert refused(lambda: write_and_sync(top / "f11", noise(2 * MIB))) == errno.ENOSPC
        assert (top / "f12").read_bytes() == noise(12 * 300, 12)
        (top / "f00").unlink()
        os.rename(top / "f01", top / "f02")
        (top / "f03").chmod(0o600)

        # Now fill the disk completely, and also crash the server.
        fill(disk, leave=0)
        for number in range(20, 30):
            (top / f"f{number}").unlink()
        cluster.server.kill()
        cluster.server.start()
        for number in range(30, 40):
            (top / f"f{number}").unlink()
        assert refused(lambda: (top / "new").touch()) == errno.ENOSPC

        (disk / "ballast").unlink()
        wait_for(lambda: not cluster.status()["read_only"], "the server to notice that there is space again")
        (top / "new").write_bytes(noise(3 * MIB, 1))
        (top / "newdir").mkdir()
        write_and_sync(top / "f10", b"more")
        cluster.unmount("mnt")
        cluster.server.kill()
        assert violations(disk) == []
        cluster.server.start()
        cluster.mount("mnt")
        removed_names = {"f00", "f01", *(f"f{number}" for number in range(20, 40))}
        assert set(os.listdir(top)) == {f"f{number:02}" for number in range(60)} - removed_names | {"new", "newdir"}
        assert (top / "new").read_bytes() == noise(3 * MIB, 1)
        assert (top / "f10").read_bytes() == b"more" + noise(3000, 10)[4:]
        assert (top / "f02").read_bytes() == noise(300, 1)
        for number in (*range(12, 20), *range(40, 60)):
            assert (top / f"f{number}").read_bytes() == noise(number * 300, number)


def test_a_full_store_gives_enospc_and_keeps_existing_data(home: Path) -> None:
    with small_disk(home / "objects", 24) as disk, Cluster(home) as cluster:
        cluster.start_mounted()
        top = cluster.mountpoint
        (top / "kept").write_bytes(noise(8 * MIB, 1))
        (top / "victim").write_bytes(noise(8 * MIB, 2))
        (top / "growing").write_bytes(noise(2 * MIB, 3))

        assert refused(lambda: write_and_sync(top / "big", noise(16 * MIB, 4))) == errno.ENOSPC
        assert refused(lambda: (top / "big2").write_bytes(noise(16 * MIB, 4))) == errno.ENOSPC
        with open(top / "growing", "ab", buffering=0) as file:

            def grow() -> None:
                file.write(noise(12 * MIB, 5))
                os.fsync(file.fileno())

            # ENOSPC is reported as soon as the mount knows that the data does not fit: by a write, or at the latest by fsync.
            assert refused(grow) == errno.ENOSPC
            # The old contents are intact, and the dirty data stays readable until the mount discards it.
            assert (top / "growing").read_bytes()[: 2 * MIB] == noise(2 * MIB, 3)
            assert refused(file.close) == errno.ENOSPC
        assert (top / "growing").read_bytes()[: 2 * MIB] == noise(2 * MIB, 3)
        assert (top / "kept").read_bytes() == noise(8 * MIB, 1)
        (top / "small").write_bytes(b"kept in the metadata")

        for name in ("victim", "big", "big2"):
            (top / name).unlink()
        wait_for(lambda: free_bytes(disk) > 9 * MIB, "the objects of deleted files to go")
        write_and_sync(top / "again", noise(7 * MIB, 6))
        cluster.unmount("mnt")
        cluster.mount("mnt")
        assert (top / "again").read_bytes() == noise(7 * MIB, 6)
        assert (top / "kept").read_bytes() == noise(8 * MIB, 1)
        assert (top / "growing").read_bytes()[: 2 * MIB] == noise(2 * MIB, 3)
        assert (top / "small").read_bytes() == b"kept in the metadata"


def test_a_retried_fsync_saves_the_data_once_the_store_has_space(home: Path) -> None:
    with small_disk(home / "objects", 24) as disk, Cluster(home) as cluster:
        cluster.start_mounted()
        fill(disk, leave=2 * MIB)
        with open(cluster.mountpoint / "f", "wb", buffering=0) as file:
            file.write(noise(6 * MIB))
            assert refused(lambda: os.fsync(file.fileno())) == errno.ENOSPC
            (disk / "ballast").unlink()
            os.fsync(file.fileno())
        cluster.unmount("mnt")
        cluster.mount("mnt")
        assert (cluster.mountpoint / "f").read_bytes() == noise(6 * MIB)


def test_volume_capacity_and_inode_limits_give_enospc(home: Path) -> None:
    with Cluster(home) as cluster:
        cluster.start("--capacity", "8MiB", "--inodes", "20")
        top = cluster.mount("mnt")
        assert os.statvfs(top).f_blocks * os.statvfs(top).f_frsize == 8 * MIB
        (top / "kept").write_bytes(noise(5 * MIB))
        assert refused(lambda: write_and_sync(top / "big", noise(4 * MIB))) == errno.ENOSPC
        (top / "big").unlink()
        assert (top / "kept").read_bytes() == noise(5 * MIB)
        for number in range(18):
            (top / f"f{number}").touch()
        assert refused(lambda: (top / "one too many").touch()) == errno.ENOSPC
        (top / "f0").unlink()
        wait_for(lambda: os.statvfs(top).f_ffree == 1, "the inode to be given back")
        (top / "the last").touch()
