"""Many writers on two mounts share one limit: it is reached to the byte and never exceeded, and no accepted data is lost."""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import random
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from keelfs.client.volume_url import VolumeUrl
from keelfs.config.target import server_admin_addresses
from keelfs.core.entry import QUOTA_USER
from keelfs.protos import admin_pb2
from keelfs.rpc.admin_client import AdminClient, client_for
from tests.kit.forks import Fork
from tests.kit.real.cluster import DURABILITY, VOLUME, Cluster
from tests.kit.real.users import ALICE, as_user, become
from tests.kit.waiting import let_pass, wait_for

pytestmark = pytest.mark.full

WRITERS = 16
MIB = 1 << 20


@pytest.fixture
def pair(home: Path) -> Iterator[Cluster]:
    """A volume on mounts 'a' and 'b'."""
    with Cluster(home) as cluster:
        cluster.start("--block-size", "256KiB")
        for name in ("a", "b"):
            cluster.mount(name)
        yield cluster


class WriteOutcome(NamedTuple):
    path: Path
    seed: int
    size: int  # bytes that write(2) accepted
    refusal: int  # errno of the write that was refused
    late: int  # errno of fsync or close


def content(seed: int, size: int) -> bytes:
    return random.Random(seed).randbytes(64 << 10) * (size // (64 << 10) + 1)


def fill(path: Path, seed: int) -> WriteOutcome:
    """Write pieces of random sizes until a write fails."""
    sizes = random.Random(-seed - 1)
    pattern = content(seed, 256 << 10)
    size = refusal = late = 0
    fd = os.open(path, os.O_WRONLY | os.O_CREAT, 0o644)
    try:
        while not refusal:
            offset = size % (64 << 10)
            try:
                size += os.write(fd, pattern[offset : offset + sizes.choice((4096, 10_000, 65_536, 131_072))])
            except OSError as error:
                refusal = error.errno or -1
        os.fsync(fd)
    except OSError as error:
        late = error.errno or -1
    finally:
        os.close(fd)
    return WriteOutcome(path, seed, size, refusal, late)


def fill_to_limit(
    client: AdminClient, volume: str, mounts: list[Path], limit: int, disturb: Callable[[], None] = lambda: None
) -> None:
    """Fill a directory with a quota of `limit` bytes from all mounts while `disturb` runs, and check the result."""
    (mounts[0] / "full").mkdir()
    account = admin_pb2.QuotaAccount(volume=volume, path="full")
    client.set_quota(admin_pb2.SetQuotaRequest(account=account, bytes=limit))
    for mount in mounts:
        wait_for((mount / "full").exists, "the directory on every mount")
    usage_samples: list[int] = []
    done = threading.Event()

    def watch() -> None:
        while not done.is_set():
            usage_samples.append(client.quota(account).bytes_used)
            let_pass(0.01, "between samples")

    with ThreadPoolExecutor(WRITERS + 2) as threads:
        helpers = [threads.submit(watch), threads.submit(disturb)]
        paths = [mounts[number % len(mounts)] / "full" / f"f{number}" for number in range(WRITERS)]
        try:
            outcomes = list(threads.map(fill, paths, range(WRITERS)))
        finally:
            done.set()
        for helper in helpers:
            helper.result()
    assert len(usage_samples) > 3
    assert max(usage_samples) <= limit
    assert [outcome for outcome in outcomes if outcome.refusal != errno.EDQUOT or outcome.late] == []
    assert client.quota(account).bytes_used == limit, [outcome.size for outcome in outcomes]
    for outcome in outcomes:
        for mount in mounts:
            assert (mount / "full" / outcome.path.name).read_bytes() == content(outcome.seed, outcome.size)[: outcome.size], (
                outcome
            )


def test_concurrent_writers_fill_a_directory_quota_exactly(pair: Cluster) -> None:
    with contextlib.closing(client_for(server_admin_addresses(pair.url, ""))) as client:
        fill_to_limit(client, VOLUME, [pair.home / "a", pair.home / "b"], 32 * MIB)


def test_a_quota_is_enforced_across_failovers(home: Path) -> None:
    """Reservations are lost with the leader, so clients request theirs again from the new leader."""
    with Cluster(home, 3) as cluster:
        cluster.start()
        mounts = [cluster.mount("one"), cluster.mount("two")]

        def lose_leaders() -> None:
            for _ in range(2):
                let_pass(1, "between faults")
                leader = cluster.leader()
                cluster.kill(leader)
                cluster.nodes[leader].start()
                cluster.healthy()

        with cluster.connect(cluster.plan.admin_addresses) as client:  # any node may be down
            fill_to_limit(client, VolumeUrl.parse(cluster.url).volume, mounts, 512 * MIB, lose_leaders)
        for name in ("one", "two"):
            cluster.unmount(name)
        cluster.same_state()


def add_files(folder: Path, count: int | None) -> int:
    """Create a directory with `count` small files, or with as many as the quota allows, and return their number.

    Each file contains its own path, and every fourth is then extended to 2 MiB.
    """
    folder.mkdir()
    for number in itertools.islice(itertools.count(), count):
        try:
            with open(folder / str(number), "xb", buffering=0) as file:
                file.write(f"{folder.name}/{number}".encode())
                if number % 4 == 0:
                    with contextlib.suppress(OSError):  # smaller files use up the remaining quota
                        os.posix_fallocate(file.fileno(), 0, 2 * MIB)
        except OSError as error:
            assert (count, error.errno) == (None, errno.EDQUOT)  # noqa: PT017
            return number
    return number + 1


@pytest.mark.skipif(DURABILITY != "async", reason="needs leases")
def test_leaseholders_fill_a_user_quota_exactly_across_a_failover(home: Path) -> None:
    with Cluster(home, 3) as cluster:
        cluster.start()
        tops = [cluster.mount("one"), cluster.mount("two")]
        tops[0].chmod(0o777)
        cluster.keelfs("quota", "set", cluster.url, "--user", ALICE.uid, "--bytes", "600MiB")
        written: dict[str, int] = {}

        def add_under_leases(name: str) -> None:
            for top in tops:
                folder = top / f"{name}-{top.name}"
                written[folder.name] = as_user(ALICE, partial(add_files, folder, 20))
                assert cluster.holder(folder / "19"), folder

        def add_one_more() -> None:
            for folder in (top / f"before-{top.name}" for top in tops):
                number = written[folder.name]
                assert as_user(ALICE, partial((folder / str(number)).write_text, f"{folder.name}/{number}")) > 0
                written[folder.name] += 1

        add_under_leases("before")
        leader = cluster.leader()
        add_one_more()  # the leader may only hold these
        cluster.freeze(leader)
        add_one_more()  # these get no early reply, and wait for the next leader
        cluster.kill(leader)
        cluster.nodes[leader].start()
        cluster.healthy()
        add_under_leases("after")

        leader = cluster.leader()
        writers = {top.name: Fork(lambda top=top: become(ALICE) or add_files(top / top.name, None)) for top in tops}
        account = admin_pb2.QuotaAccount(volume=VOLUME, kind=QUOTA_USER, number=ALICE.uid)
        with cluster.admin() as client:
            wait_for(lambda: client.quota(account).bytes_used > 100 * MIB, "the writers")
            cluster.kill(leader)
            written |= {name: writer.result() for name, writer in writers.items()}
            # Use up the quota that the other mount had reserved.
            written["rest"] = as_user(ALICE, partial(add_files, tops[0] / "rest", None))
            for name, count in written.items():
                for top, number in itertools.product(tops, range(count)):
                    with open(top / name / str(number), "rb") as file:
                        assert file.read(100).rstrip(b"\0") == f"{name}/{number}".encode()
            assert client.quota(account).bytes_used == 600 * MIB, written
        cluster.nodes[leader].start()
        for top in tops:
            cluster.unmount(top.name)
            assert "set aside" not in cluster.log(top.name)
        cluster.same_state()
        cluster.keelfs("fsck", cluster.url)
