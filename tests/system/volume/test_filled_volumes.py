"""Mounts of volumes filled by bench/filled_volume.py. The limits are scaled down, so each file stands for a hundred."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from bench import filled_volume, processes
from bench.filled_volume import CONTENTS
from keelfs.admin.node.free_ports import free_ports
from keelfs.fuseclient.kernel.negotiation import is_safe_without_opens
from tests.kit.real import low_limits
from tests.kit.real.cluster import VOLUME, Cluster
from tests.kit.servers.scraping import scrape_at

pytestmark = pytest.mark.full

MIB = 1 << 20


@contextmanager
def filled_cluster(home: Path, directories: int, files_each: int, *options: str, objects: bool = False) -> Iterator[Cluster]:
    with Cluster(home, options=("--session-ttl", "60s", *options)) as cluster:
        cluster.start("--block-size", "256KiB")  # allows a small buffer
        assert cluster.server.stop() == 0
        filled_volume.fill(cluster.data(), VOLUME, directories, files_each, objects=home / "objects" if objects else None)
        cluster.server.patch = cluster.mount_patch = low_limits.__name__
        cluster.server.start()
        yield cluster


def anonymous_memory_bytes(pid: int) -> int:
    return processes.memory_bytes(pid)[1]


def test_a_filled_volume_accepts_new_files_and_passes_fsck(home: Path) -> None:
    with filled_cluster(home, 3, 20, objects=True) as cluster:
        top = cluster.mount("mnt")
        (top / "d0000001/new").write_bytes(bytes(9000))
        assert [path.read_bytes() for path in sorted((top / "d0000002").iterdir())] == [*CONTENTS] * 2
        cluster.unmount("mnt")
        report = json.loads(cluster.keelfs("fsck", cluster.url, "--json").stdout)
        assert (report["clean"], report["inodes"]) == (True, 65), report


@pytest.mark.skipif(not is_safe_without_opens(os.uname().release), reason="the mount counts the inodes of this kernel")
@pytest.mark.parametrize(("files", "reads"), [(100_000, False), (40_000, True)], ids=["stat", "read"])
def test_the_memory_of_a_mount_of_a_snapshot_is_bounded(home: Path, files: int, reads: bool) -> None:
    """The mount's caches are full after 2,000 files, so the second half of the files must add no memory, although the kernel
    keeps their inodes.
    """
    files_each = 500
    margin_bytes = 3 * MIB if reads else MIB  # while it reads, the mount's size varies in steps of up to 2 MiB
    with filled_cluster(home, files // files_each, files_each, objects=reads) as cluster:
        cluster.keelfs("snapshot", "create", cluster.url, "v1")
        top = cluster.mount("mnt", "--buffer-size", "4MiB", url=f"{cluster.url}@v1")
        memory_samples: dict[str, list[int]] = {"mount": [], "server": []}
        for directory in sorted(top.iterdir()):
            for number, entry in zip(range(files_each), os.scandir(directory), strict=True):
                assert entry.stat().st_size == len(CONTENTS[number % 10])
                if reads:
                    with open(entry, "rb", buffering=0) as file:
                        assert file.read() == CONTENTS[number % 10]
            memory_samples["mount"].append(anonymous_memory_bytes(cluster.mounts["mnt"].pid))
            memory_samples["server"].append(anonymous_memory_bytes(cluster.server.pid))
        assert cluster.status()["directories_leased"] == 0
        for process, sizes in memory_samples.items():
            print(f"{process}, KiB:", *[size >> 10 for size in sizes[:: len(sizes) // 20]], f"at most {max(sizes) >> 10}")
        for process, sizes in memory_samples.items():
            assert max(sizes) < min(max(sizes[: len(sizes) // 2]) + margin_bytes, 400 * MIB), process


def test_a_mount_leases_a_directory_that_is_too_large_to_load(home: Path) -> None:
    entries = 100_000
    metrics = f"127.0.0.1:{free_ports(1, 1)[0]}"
    with filled_cluster(home, 1, entries, "--metrics", metrics) as cluster:
        holder_dir, other_dir = (cluster.mount(name) / "d0000000" for name in ("one", "two"))
        before_bytes = anonymous_memory_bytes(cluster.mounts["one"].pid)

        def requests() -> int:
            return int(sum(scrape_at(metrics).values("keelfs_leader_request_duration_seconds_count")))

        def requests_to_create(prefix: str, count: int) -> int:
            before = requests()
            for number in range(count):
                (holder_dir / f"{prefix}{number}").write_bytes(b"new")
            return requests() - before

        initial_files = 500 + entries // 512  # to get the lease, and to list the names
        initial_requests = requests_to_create("a", initial_files)
        assert cluster.holder(holder_dir)
        later_requests = requests_to_create("b", 2000)
        last = f"f{entries - 1:07}"
        with pytest.raises(FileExistsError):
            (holder_dir / last).touch(exist_ok=False)
        (holder_dir / last).rename(holder_dir / "renamed")
        for number in range(1000):
            (holder_dir / f"f{number:07}").unlink()
        assert cluster.holder(holder_dir)
        growth_bytes = anonymous_memory_bytes(cluster.mounts["one"].pid) - before_bytes
        print(
            f"{initial_requests} requests for the first {initial_files} files, {later_requests} for the next 2000; "
            f"{growth_bytes // MIB} MiB more"
        )
        assert later_requests < 1000
        assert growth_bytes < 20 * MIB
        assert [(other_dir / name).read_bytes() for name in ("b1999", "renamed")] == [b"new", CONTENTS[9]]
        assert not any((other_dir / name).exists() for name in (last, "f0000999"))
        assert int(os.getxattr(other_dir, "keel.rfiles")) == entries + initial_files + 2000 - 1000
