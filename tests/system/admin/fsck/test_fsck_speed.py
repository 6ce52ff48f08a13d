"""How long a check takes, and how little it slows down users of the volume."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from bench import filled_volume
from keelfs.core import invariants
from keelfs.metaserver.store.layered import LayeredStore
from keelfs.protos import meta_pb2 as pb
from tests.kit.real.cluster import VOLUME, Cluster, connect
from tests.kit.real.many_files import make_files
from tests.kit.waiting import let_pass_async

COUNT = int(os.environ.get("KEELFS_FSCK_INODES", "1000000"))


async def delays(url: str, child: subprocess.Popen[str] | None, steps: int = 500) -> list[float]:
    """Milliseconds of one mkdir after the other, 10 ms apart: as long as the child runs, or so many."""
    client = await connect(url, "probe")
    found: list[float] = []
    try:
        while child.poll() is None if child is not None else len(found) < steps:
            name = b"%d" % time.monotonic_ns()
            started = time.perf_counter()
            await client.change(pb.Request(mkdir=pb.MkDir(parent=client.root, name=name, mode=0o755)))
            found.append((time.perf_counter() - started) * 1000)
            await let_pass_async(0.01, "a light load")
    finally:
        await client.close()
    return sorted(found)


@pytest.mark.full
def test_a_million_inodes(home: Path) -> None:
    with Cluster(home) as cluster:
        cluster.start()
        asyncio.run(make_files(cluster.url, COUNT))
        alone = asyncio.run(delays(cluster.url, None))
        started = time.monotonic()
        command = [sys.executable, "-m", "keelfs", "fsck", cluster.url, "--json"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as child:
            beside = asyncio.run(delays(cluster.url, child))
            assert child.stdout is not None
            found = json.loads(child.stdout.read())
        took_s = time.monotonic() - started
        assert found["clean"], found
        assert found["inodes"] >= COUNT
        shown = [
            f"{name}: p50 {row[len(row) // 2]:.1f} ms, p99 {row[len(row) * 99 // 100]:.1f} ms, longest {row[-1]:.0f} ms"
            for name, row in (("mkdir alone", alone), ("beside fsck", beside))
        ]
        print(f"{found['inodes']} inodes checked in {took_s:.1f} s; {'; '.join(shown)}")


@pytest.mark.full
def test_the_rules_over_a_million_files(home: Path) -> None:
    """Without a server: what the checking itself costs."""
    with Cluster(home) as cluster:
        cluster.start()
    filled_volume.fill(cluster.data(), VOLUME, COUNT // 10_000, 10_000)
    store = LayeredStore.open(cluster.data() / "state", create=False)
    started = time.process_time()
    assert invariants.check(store) == []
    print(f"{COUNT} files checked with {time.process_time() - started:.1f} s of CPU")
    store.close()
