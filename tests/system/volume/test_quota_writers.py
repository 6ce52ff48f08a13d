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

from keelfs.admin_client import AdminClient, client_for
from keelfs.client.volume_url import VolumeUrl
from keelfs.config.target import server_admin_addresses
from keelfs.core.entry import QUOTA_USER
from keelfs.protos import admin_pb2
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


class Wrote(NamedTuple):
    path: Path
    seed: int
    size: int  # bytes that write(2) took
    refusal: int  # errno of the write that was refused
    late: int  # errno of fsync or close


def content(seed: int, size: int) -> bytes:
    return random.Random(seed).randbytes(64 << 10) * (size // (64 << 10) + 1)


def fill(path: Path, seed: int) -> Wrote:
    """Write until it is refused, in pieces of any size."""
    sizes = random.Random(-seed - 1)
    pattern = content(seed, 256 << 10)
    size = refusal = late = 0
    fd = os.open(path, os.O_WRONLY | os.O_CREAT, 0o644)
    try:
        while not refusal:
            at = size % (64 << 10)
            try:
                size += os.write(fd, pattern[at : at + sizes.choice((4096, 10_000, 65_536, 131_072))])
            except OSError as error:
                refusal = error.errno or -1
        os.fsync(fd)
    except OSError as error:
        late = error.errno or -1
    finally:
        os.close(fd)
    return Wrote(path, seed, size, refusal, late)


def run(client: AdminClient, volume: str, mounts: list[Path], limit: int, disturb: Callable[[], None] = lambda: None) -> None:
    """Fill a directory of a volume from all sides; `disturb` runs meanwhile."""
    (mounts[0] / "full").mkdir()
    whose = admin_pb2.QuotaAccount(volume=volume, path="full")
    client.set_quota(admin_pb2.SetQuotaRequest(account=whose, bytes=limit))
    for mount in mounts:
        wait_for((mount / "full").exists, "the directory on every mount")
    looks: list[int] = []
    done = threading.Event()

    def watch() -> None:
        while not done.is_set():
            looks.append(client.quota(whose).bytes_used)
            let_pass(0.01, "between samples")

    with ThreadPoolExecutor(WRITERS + 2) as threads:
        others = [threads.submit(watch), threads.submit(disturb)]
        paths = [mounts[at % len(mounts)] / "full" / f"f{at}" for at in range(WRITERS)]
        try:
            wrote = list(threads.map(fill, paths, range(WRITERS)))
        finally:
            done.set()
        for other in others:
            other.result()
    assert len(looks) > 3
    assert max(looks) <= limit
    assert [one for one in wrote if one.refusal != errno.EDQUOT or one.late] == []
    assert client.quota(whose).bytes_used == limit, [one.size for one in wrote]
    for one in wrote:
        for mount in mounts:
            assert (mount / "full" / one.path.name).read_bytes() == content(one.seed, one.size)[: one.size], one


def test_sixteen_writers_fill_a_directory_to_its_limit(pair: Cluster) -> None:
    with contextlib.closing(client_for(server_admin_addresses(pair.url, ""))) as client:
        run(client, VOLUME, [pair.home / "a", pair.home / "b"], 32 * MIB)


def test_a_limit_holds_through_the_loss_of_leaders(home: Path) -> None:
    """What was reserved is lost with the leader; clients ask again for what they hold."""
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

        with cluster.connect(cluster.plan.admin_addresses) as client:  # any of them may be gone
            run(client, VolumeUrl.parse(cluster.url).volume, mounts, 512 * MIB, lose_leaders)
        for name in ("one", "two"):
            cluster.unmount(name)
        cluster.same_state()


def add_files(folder: Path, count: int | None) -> int:
    """Make a directory with `count` small files, or with as many as the quota allows. Each has its path as contents, and
    every fourth is then extended to 2 MiB. Returns how many were written."""
    folder.mkdir()
    for number in itertools.islice(itertools.count(), count):
        try:
            with open(folder / str(number), "xb", buffering=0) as file:
                file.write(f"{folder.name}/{number}".encode())
                if number % 4 == 0:
                    with contextlib.suppress(OSError):  # smaller files take the rest
                        os.posix_fallocate(file.fileno(), 0, 2 * MIB)
        except OSError as error:
            assert (count, error.errno) == (None, errno.EDQUOT)  # noqa: PT017
            return number
    return number + 1


@pytest.mark.skipif(DURABILITY != "async", reason="needs leases")
def test_leaseholders_fill_the_quota_of_a_user_exactly_through_a_failover(home: Path) -> None:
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

        add_under_leases("before")
        leader = cluster.leader()
        cluster.freeze(leader)  # so the mounts answer changes that no server gets
        for top in tops:
            folder = top / f"before-{top.name}"
            assert as_user(ALICE, partial((folder / "20").write_text, f"{folder.name}/20")) > 0
            written[folder.name] += 1
        cluster.kill(leader)
        cluster.nodes[leader].start()
        cluster.healthy()
        add_under_leases("after")

        leader = cluster.leader()
        writers = {top.name: Fork(lambda top=top: become(ALICE) or add_files(top / top.name, None)) for top in tops}
        whose = admin_pb2.QuotaAccount(volume=VOLUME, kind=QUOTA_USER, number=ALICE.uid)
        with cluster.admin() as client:
            wait_for(lambda: client.quota(whose).bytes_used > 100 * MIB, "the writers")
            cluster.kill(leader)
            written |= {name: writer.result() for name, writer in writers.items()}
            written["rest"] = as_user(ALICE, partial(add_files, tops[0] / "rest", None))  # what the other had reserved
            for name, count in written.items():
                for top, number in itertools.product(tops, range(count)):
                    with open(top / name / str(number), "rb") as file:
                        assert file.read(100).rstrip(b"\0") == f"{name}/{number}".encode()
            assert client.quota(whose).bytes_used == 600 * MIB, written
        cluster.nodes[leader].start()
        for top in tops:
            cluster.unmount(top.name)
            assert "set aside" not in cluster.log(top.name)
        cluster.same_state()
        cluster.keelfs("fsck", cluster.url)
