"""The life cycle of a cluster: `up --nodes`, restarts, `down`, and growing from one node to three."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from keelfs.admin.node.free_ports import free_ports
from keelfs.admin.node.processes import holder
from tests.kit.servers.scraping import scrape_at
from tests.kit.waiting import DEADLINE_S, wait_for
from tests.system.cli.local_cluster import LocalCluster


@pytest.fixture
def one(home: Path) -> Iterator[LocalCluster]:
    cluster = LocalCluster(home)
    try:
        yield cluster
    finally:
        cluster.close()


@pytest.mark.full
def test_keelfs_up_in_the_foreground_restarts_killed_nodes_and_stops_at_ctrl_c(one: LocalCluster) -> None:
    (one.home / "started").touch()
    with open(one.home / "started", "wb") as log:
        up = subprocess.Popen(
            [sys.executable, "-m", "keelfs", "up", "--nodes", "3", one.directory, "--restart"],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env=one.env | {"KEELFS_CONFIG": ""},
        )

    def output() -> str:
        return (one.home / "started").read_text()

    wait_for(lambda: "keel://" in output() or up.poll() is not None, "the ready message")
    one.await_health(0)
    first = one.pid("n1")
    one.kill("n1")
    wait_for(lambda: "n1 has restarted" in output(), "the restart")
    assert one.pid("n1") not in (first, None)
    one.await_health(0)
    up.send_signal(signal.SIGINT)
    assert up.wait(DEADLINE_S) == 130
    assert one.pid("n1") is None
    assert "Traceback" not in output()
    url = output().split("keel://", 1)[1].split()[0]
    assert one.up(3) == f"keel://{url}"
    one.ok("down", one.directory)
    assert one.pid("n1") is None


def test_down_stops_the_nodes_left_by_a_killed_up(one: LocalCluster) -> None:
    metrics = f"127.0.0.1:{free_ports(1, 3)[0]}"
    one.up(3, "--metrics", metrics)
    assert scrape_at(metrics)("keelfs_build_info", name="n1") == 1
    supervisor = holder(one.directory / "up.lock")
    os.kill(supervisor, signal.SIGKILL)
    wait_for(lambda: not os.path.exists(f"/proc/{supervisor}"), "its end")
    assert one.health() == 0
    one.refused(1, "still run from an earlier start", "up", one.directory)
    one.ok("down", one.directory)
    assert one.pid("n1") is None
    one.refused(2, "a cluster of 3 nodes", "up", "--nodes", 5, one.directory)


@pytest.mark.full
def test_a_single_node_becomes_a_cluster_of_three(one: LocalCluster) -> None:
    ports = free_ports(3, 3)
    address = [f"127.0.0.1:{port}" for port in ports]
    data = [one.home / name for name in ("single", "n2", "n3")]
    single = ("server", "-d", "--data", data[0], "--listen", address[0])
    url = f"keel://{address[0]}/home"
    one.ok(*single)
    one.ok("format", url, "--store", f"file://{one.home}/objects")
    one.mountpoint.mkdir()
    one.ok("mount", "-d", url, one.mountpoint)
    for number in range(20):
        (one.mountpoint / f"f{number}").write_bytes(os.urandom(10_000))
    before = {path.name: path.read_bytes() for path in one.mountpoint.iterdir()}
    one.ok("umount", one.mountpoint)
    init = ("cluster", "init", "--data", data[0], "--name", "n1", "--listen", address[0])
    one.refused(1, "a server runs on", *init)
    early = one.run("cluster", "add", url, "--data", data[1], "--name", "n2", "--listen", address[1])
    assert early.returncode
    assert "keelfs cluster init" in early.stderr
    pid = int((data[0] / "state" / "keelfs.lock").read_text())
    os.kill(pid, signal.SIGTERM)
    wait_for(lambda: not os.path.exists(f"/proc/{pid}"), "the end of the single node")

    one.ok(*init)
    one.ok("server", "-d", "--data", data[0])
    for name, data_dir, listen in (("n2", data[1], address[1]), ("n3", data[2], address[2])):
        one.ok("cluster", "add", url, "--data", data_dir, "--name", name, "--listen", listen)
        one.ok("server", "-d", "--data", data_dir)
        one.ok("cluster", "promote", name, url)
    status = json.loads(one.ok("status", url, "--json"))
    assert [(node["name"], node["voter"]) for node in status["nodes"]] == [("n1", True), ("n2", True), ("n3", True)]
    assert json.loads(one.ok("cluster", "verify", url, "--json"))["complete"]

    os.kill(int((data[0] / "state" / "keelfs.lock").read_text()), signal.SIGKILL)
    one.ok("mount", "-d", f"keel://{address[1]},{address[2]}/home", one.mountpoint)
    assert {path.name: path.read_bytes() for path in one.mountpoint.iterdir()} == before
    (one.mountpoint / "new").write_text("without the first node")
    one.ok("umount", one.mountpoint)


@pytest.mark.full
def test_a_second_up_completes_an_interrupted_setup(one: LocalCluster) -> None:
    """The first `up` is killed after it has started only the first node."""
    up = subprocess.Popen(
        [sys.executable, "-m", "keelfs", "up", "--nodes", "3", one.directory],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        env=one.env | {"KEELFS_CONFIG": ""},
    )
    wait_for(lambda: one.pid("n1") is not None, "the first node")
    up.kill()
    up.wait()
    one.run("down", one.directory)  # the node may have exited already, when it failed to report to the killed `up`
    wait_for(lambda: one.pid("n1") is None, "its end")
    one.up(3)
    one.await_health(0)
    one.ok("down", one.directory)


@pytest.mark.full
def test_keelfs_up_in_the_background_says_that_a_node_does_not_start(one: LocalCluster) -> None:
    one.up(3)
    one.ok("down", one.directory)
    (one.data("n3") / "hard_state").unlink()
    said = one.run("up", "-d", one.directory).stderr
    assert "warning: n3 does not start" in said
    assert "the cluster is running: n1, n2\n" in said
