"""A node runs a server for each Raft group. tests/system/cluster/test_cluster_groups.py has the cases with several nodes."""

from __future__ import annotations

import os
import shutil
import signal
import socket
from pathlib import Path

import pytest

from keelfs.admin.node import local_plan, processes
from keelfs.base.exit_codes import ExitCode
from keelfs.client.volume_url import parse_address
from tests.kit.real.cluster import Cluster, keelfs
from tests.kit.real.group_commands import list_groups, volumes
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full


def test_a_node_supervises_its_raft_group_servers_even_across_its_own_restart(home: Path) -> None:
    with Cluster(home, groups=2) as cluster:
        cluster.start("--group", 2)
        killed = cluster.group_pid("n1", 2)
        assert killed is not None
        os.kill(killed, signal.SIGKILL)
        restarted = wait_for(lambda: (pid := cluster.group_pid("n1", 2)) != killed and pid, "a restart", every_s=0.2)

        cluster.server.kill()
        cluster.server.start()
        wait_for(lambda: "is already running" in cluster.log("n1"), "the adoption")
        wait_for(lambda: list_groups(cluster.address)[1]["leader"], "a leader", every_s=0.2)
        assert cluster.group_pid("n1", 2) == restarted
        assert [group["volumes"] for group in list_groups(cluster.address)] == [0, 1]

        assert cluster.server.stop() == 0
        assert cluster.group_pid("n1", 2) is None


def test_a_server_is_ready_when_its_groups_serve_or_have_failed_to_start(home: Path) -> None:
    with Cluster(home, groups=2) as cluster:
        cluster.start()
        cluster.stop()
        keelfs("cluster", "init", "--data", cluster.data(), "--name", "n1", "--listen", cluster.address, "--groups", 3)
        port = parse_address(cluster.address).port
        cluster.server.start()
        for group in (2, 3):  # group 2 existed before; group 3 is created at this start
            socket.create_connection(("127.0.0.1", port + 3 * (group - 1))).close()
        cluster.stop()
        with socket.create_server(("127.0.0.1", port + 6)):
            cluster.server.start()
            assert "needs the ports of the first group plus 6" in cluster.log("n1")


def test_up_starts_group_servers_and_down_stops_them_after_their_parent_died(home: Path) -> None:
    url = keelfs("up", "-d", "--groups", 3, home).stdout.strip()
    try:
        assert [bool(group["leader"]) for group in list_groups(url)] == [True] * 3
        for lock in (home / "up.lock", home / "meta/state/keelfs.lock"):
            os.kill(processes.holder(lock), signal.SIGKILL)
        assert len(local_plan.group_servers(home / "meta")) == 2
    finally:
        keelfs("down", home)
    assert local_plan.group_servers(home / "meta") == {}


def test_a_surviving_group_server_is_restarted_if_the_options_changed(home: Path) -> None:
    with Cluster(home, groups=2) as cluster:
        cluster.start()
        before = cluster.group_pid("n1", 2)
        cluster.server.kill()
        cluster.server.arguments += ["--max-sessions", "77"]
        cluster.server.start()
        after = wait_for(lambda: (pid := cluster.group_pid("n1", 2)) != before and pid, "a restart", every_s=0.2)
        assert b"--max-sessions\x0077" in Path(f"/proc/{after}/cmdline").read_bytes()


def test_a_busy_port_is_reported_and_the_group_starts_once_it_is_free(home: Path) -> None:
    with Cluster(home, groups=2) as cluster:
        cluster.start()
        port = parse_address(cluster.address).port + 6
        with socket.create_server(("127.0.0.1", port)):
            process = cluster.keelfs("cluster", "group", "add", cluster.address, "--timeout", "1s", check=False)
            assert process.returncode == ExitCode.PARTIAL
            assert f"Raft group 3 needs 127.0.0.1:{port}" in process.stderr
            wait_for(lambda: "needs the ports of the first group plus 6" in cluster.log("n1"), "the reason")
        wait_for(lambda: list_groups(cluster.address)[2]["leader"], "the third group", every_s=0.5)


def test_a_group_whose_data_is_missing_is_not_recreated_empty(home: Path) -> None:
    with Cluster(home, groups=2) as cluster:
        cluster.start("--group", 2)
        cluster.stop()
        shutil.rmtree(cluster.data() / "groups")
        cluster.server.start()
        wait_for(lambda: "groups/2 has no data" in cluster.log("n1"), "the refusal")
        assert not (cluster.data() / "groups/2").exists()


def test_init_converts_the_groups_of_a_single_server_and_adds_more(home: Path) -> None:
    with Cluster(home, groups=2) as cluster:
        cluster.start("--group", 2)
        cluster.stop()
        keelfs("cluster", "init", "--data", cluster.data(), "--name", "n1", "--listen", cluster.address, "--groups", 3)
        cluster.server.start()
        wait_for(lambda: [group["leader"] for group in list_groups(cluster.address)] == ["n1"] * 3, "three groups", every_s=0.5)
        assert volumes(cluster, 2) == ["test"]
        wait_for(lambda: not (cluster.data() / "groups-wanted").exists())


def test_a_single_server_restores_a_lost_group_but_refuses_node_options(home: Path) -> None:
    with Cluster(home, groups=2) as cluster:
        cluster.start("--group", 2)
        cluster.keelfs("backup", "run", cluster.url)
        cluster.stop()
        shutil.rmtree(cluster.data() / "groups/2")
        restore = ("backup", "restore", cluster.store, "--data", cluster.data(), "--group", 2)
        refused = keelfs(*restore, "--name", "n1", "--listen", cluster.address, check=False)
        assert (refused.returncode, "belongs to a single server" in refused.stderr) == (2, True)
        keelfs(*restore)
        cluster.server.start()
        wait_for(lambda: [group["volumes"] for group in list_groups(cluster.address)] == [0, 1], "both groups", every_s=0.5)
        cluster.keelfs("backup", "verify", cluster.address)


def test_down_also_unmounts_other_volumes_of_the_cluster(home: Path) -> None:
    """Regression: such a mount, for example of a URL below a junction, kept running with changes that it could not send."""
    url = keelfs("up", "-d", home / "keel").stdout.strip().rpartition("/")[0] + "/other"
    (mount := home / "mnt").mkdir()
    try:
        keelfs("format", url, "--store", f"file://{home}/other")
        keelfs("mount", "-d", url, mount)
    finally:
        keelfs("down", home / "keel")
    assert not mount.is_mount()
