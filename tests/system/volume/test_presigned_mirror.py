"""Pods' mounts at a mirror with a bucket of its own: each has a token for one directory, and none has the keys of a bucket."""

from __future__ import annotations

import contextlib
import random
import shutil
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import pytest

from keelfs.admin.node import local_plan
from keelfs.admin.node.free_ports import free_ports
from keelfs.admin.node.local_plan import LocalNode, LocalPlan
from keelfs.tls.certificates import make_node
from tests.kit.real.cluster import VOLUME, Cluster, keelfs
from tests.kit.real.sites import await_copy
from tests.kit.real.tcp_proxy import Proxy
from tests.kit.stores.object_servers import CREDENTIALS
from tests.kit.stores.strict_s3 import NO_KEYS, StrictS3, place
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full


FILES = {str(number): random.Random(number).randbytes(size) for number, size in enumerate([*[20_000] * 30, 100, 9 << 20])}


def write(folder: Path) -> None:
    folder.mkdir()
    for name, data in FILES.items():
        (folder / name).write_bytes(data)


def is_complete(folder: Path) -> bool:
    return {path.name: path.read_bytes() for path in folder.iterdir()} == FILES


class Sites(NamedTuple):
    """`link` is the only way to `bucket`, which is the east's."""

    east: Cluster
    west: Cluster
    bucket: StrictS3
    link: Proxy

    def mount(self, site: Cluster, name: str, *options: object) -> Path:
        return site.mount(name, "--token-file", self.east.home / "claim.token", *options, url=f"{site.url_of(VOLUME)}/claim")


@pytest.fixture(params=["plain", "encrypted"])
def sites(request: pytest.FixtureRequest, home: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Sites]:
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    if request.param == "encrypted":
        keelfs("volume", "key", "create", home / "key")
        monkeypatch.setenv("KEELFS_KEY_FILE", str(home / "key"))
    with contextlib.ExitStack() as stack:
        bucket, own_bucket = (stack.enter_context(StrictS3().running()) for _ in range(2))
        link = stack.enter_context(Proxy(bucket.port))
        store = place(bucket).replace(f":{bucket.port}", f":{link.port}")
        east = stack.enter_context(Cluster(home, plan=local_plan.make_cluster(home, 1, 1), store=store))
        east.start("--data-access", "presigned")
        east.confine()
        [port] = free_ports(1, 3)
        node = LocalNode("m1", *(f"127.0.0.1:{port + offset}" for offset in range(3)))
        plan = LocalPlan(home / "west", (node,))
        shutil.copytree(east.plan.certs, plan.certs)
        make_node(plan.certs, node.name, ["127.0.0.1"])
        west = stack.enter_context(Cluster(plan.directory, plan=plan, store=place(own_bucket)))
        options = ("--data", plan.data(node), "--name", node.name, "--listen", node.listen, "--certs", plan.certs)
        east.keelfs("mirror", "create", "--source", east.address, "--store", west.store, *options)
        west.server.start()
        west.remember_certificates()
        east.env |= NO_KEYS
        west.env |= NO_KEYS
        yield Sites(east, west, bucket, link)


@pytest.mark.parametrize("fault", ["refuses", "hangs"])
@pytest.mark.rotating(4)
def test_mounts_at_a_mirror_start_read_and_warm_up_without_the_sources_bucket(sites: Sites, fault: str) -> None:
    east, west = sites.east, sites.west
    for site, name in ((east, "set"), (west, "own")):
        write(sites.mount(site, "writer") / name)
        site.unmount("writer")
    early = sites.mount(west, "early")
    await_copy(east, west)
    if fault == "refuses":
        sites.link.off()
    sites.link.muted = True
    sites.bucket.presigned.clear()
    assert is_complete(early / "set")
    west.server.stop()  # so that it remembers nothing about the source's bucket
    west.server.start()
    assert is_complete(early / "own")
    late = sites.mount(west, "late", "--cache-group", "west")
    for options in (("--part", "1/2"), (), ("--check",)):
        assert "(100%)" in keelfs("warmup", "--group", *options, late, env=west.env).stdout
    assert is_complete(late / "set")
    assert not sites.bucket.presigned, "a mount has asked the bucket that hangs"
    sites.link.off()


@pytest.mark.rotating(2)
def test_mounts_of_both_sites_append_through_a_switchover_and_back_and_lose_no_line(sites: Sites) -> None:
    east, west = sites.east, sites.west
    tops = {"east": sites.mount(east, "writer"), "west": sites.mount(west, "writer")}
    stop, counts = threading.Event(), dict.fromkeys(tops, 0)

    def line(name: str, number: int) -> str:
        return f"{name} {number} {'x' * (number % 3 * 4000)}\n"  # some are too long to be stored inline

    def append(name: str) -> None:
        with (tops[name] / f"{name}.log").open("a", buffering=1) as kept_open:
            while not stop.wait(0.02):
                kept_open.write(line(name, counts[name]))
                with (tops[name] / "shared.log").open("a") as shared:
                    shared.write(line(name, counts[name]))
                counts[name] += 1

    def await_lines() -> None:
        goal = {name: count + 20 for name, count in counts.items()}
        wait_for(lambda: any(writer.done() for writer in writers) or all(counts[name] > goal[name] for name in tops), "lines")

    with ThreadPoolExecutor(2) as pool:
        writers = [pool.submit(append, name) for name in tops]
        try:
            for site in (west, east):
                await_lines()
                keelfs("mirror", "switchover", site.address, "--yes", "--wait", "2m")
            await_lines()
        finally:
            stop.set()
        for writer in writers:
            writer.result()
    for site in (east, west):
        site.unmount("writer")
    await_copy(east, west)
    for site in (east, west):
        top = sites.mount(site, "reader")
        shared = (top / "shared.log").read_text().splitlines(keepends=True)
        for name, count in counts.items():
            expected = [line(name, number) for number in range(count)]
            assert (top / f"{name}.log").read_text() == "".join(expected)
            assert [text for text in shared if text.startswith(name)] == expected
        site.unmount("reader")
        sites.link.off()  # the west reads its own bucket
