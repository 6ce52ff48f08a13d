"""An operation fails while three nodes apply it: either its volume is quarantined, or the operator waives the entry."""

from __future__ import annotations

import errno
import os
import re
from pathlib import Path

import pytest

from keelfs.admin.node.health import judge
from keelfs.admin.node.local_plan import LocalNode
from keelfs.admin.node.problems import Level
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ServerExitCode
from keelfs.core.codec import encode_counter
from keelfs.core.entry import Repair
from keelfs.core.model import KeyChange
from keelfs.metaserver.replica import log_format
from keelfs.protos import raft_pb2
from tests.kit.real import failing_apply
from tests.kit.real.cluster import Cluster, Process
from tests.kit.real.small_disk import write_and_sync
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full

WAIVE = "keelfs cluster waive ([0-9]+) --data"


class FailingCluster(Cluster):
    """A cluster in which the `failing` nodes fail to apply operations on the name `poison`."""

    def __init__(self, home: Path, failing: tuple[str, ...] = ("n1", "n2", "n3")) -> None:
        self._failing = failing
        super().__init__(home, 3)

    def process(self, node: LocalNode) -> Process:
        process = super().process(node)
        if node.name in self._failing:
            process.patch = failing_apply.__name__
        return process

    def add_volume(self, name: str) -> None:
        self.keelfs("format", self.url_of(name), "--store", f"file://{self.home}/objects-{name}")

    def start_and_wait(self) -> None:
        """Start all nodes, and wait until all are in the cluster again. A damaged volume does not prevent this."""
        self.start_nodes()

        def all_connected() -> bool:
            view = self.view()
            return view is not None and view.reachable_voters == len(self.nodes)

        wait_for(all_connected, "all nodes together")

    def wait_for_failure(self) -> list[str]:
        """Wait until a majority has exited, stop the cluster, and return the nodes whose logs advise `cluster waive`.

        The last node might not fail by itself, because it cannot commit the entry without the others.
        """

        def exited() -> list[str]:
            return [name for name, node in self.nodes.items() if not node.runs and node.wait()]

        wait_for(lambda: len(exited()) >= 2, "a majority to fail")
        failed = exited()
        self.stop()
        return [name for name in failed if re.search(WAIVE, self.log(name))]


def refusal_of(path: Path) -> int | None:
    """Try to write a file. Return the errno, or None on success."""
    try:
        path.write_bytes(b"data")
    except OSError as error:
        return error.errno
    return None


def test_a_failed_apply_makes_only_its_own_volume_read_only(home: Path) -> None:
    with FailingCluster(home) as cluster:
        cluster.start()
        cluster.add_volume("other")
        # Without a lease, each call gets its own error.
        main, other = cluster.mount("main", "-o", "dirsync"), cluster.mount("other", url=cluster.url_of("other"))
        (main / "before").write_bytes(b"kept")

        assert refusal_of(main / "poison") == errno.EIO
        assert refusal_of(main / "after") == errno.EROFS
        assert refusal_of(other / "free") is None
        assert (main / "before").read_bytes() == b"kept"
        view = cluster.view()
        assert view is not None
        verdict = judge(view)
        assert verdict.level is Level.DEGRADED
        assert ["'test' is damaged" in problem.text for problem in verdict.problems] == [True]
        assert "damaged, read-only" in cluster.keelfs("volume", "list", cluster.url).stdout

        cluster.stop()
        cluster.start_and_wait()
        assert refusal_of(main / "after") == errno.EROFS
        assert refusal_of(other / "free again") is None

        repaired = cluster.keelfs("fsck", cluster.url, "--repair", "--yes", check=False)
        assert repaired.returncode == 1, f"{repaired.stdout}{repaired.stderr}"
        wait_for(lambda: refusal_of(main / "after") is None, "the mount to take changes again")
        assert sorted(path.name for path in main.iterdir()) == ["after", "before"]
        cluster.same_state()


@pytest.mark.leases
def test_a_failed_apply_under_a_lease_fails_fsync_and_sets_the_file_aside(home: Path) -> None:
    with FailingCluster(home) as cluster:
        cluster.env["XDG_STATE_HOME"] = str(home / "state")
        cluster.start()
        leased = cluster.mount("main") / "leased"
        leased.mkdir()
        write_and_sync(leased / "before", b"kept")

        assert refusal_of(leased / "poison") is None
        directory = os.open(leased, os.O_RDONLY)
        try:
            with pytest.raises(OSError, match="Input/output error"):
                os.fsync(directory)
        finally:
            os.close(directory)
        wait_for(lambda: "set aside leased/poison" in cluster.log("main"), "the file to be set aside")
        assert [path.read_bytes() for path in (home / "state").rglob("poison.set-aside-*")] == [b"data"]
        wait_for(lambda: refusal_of(leased / "after") == errno.EROFS, "the mount to refuse changes")
        assert (leased / "before").read_bytes() == b"kept"


def test_an_apply_failure_only_on_the_leader_stops_that_node_without_client_errors(home: Path) -> None:
    with FailingCluster(home, failing=("n1",)) as cluster:
        cluster.start()
        main = cluster.mount("main")
        cluster.healthy()
        if cluster.leader() != "n1":
            cluster.keelfs("cluster", "transfer", cluster.url, "--to", "n1")
        assert refusal_of(main / "poison") is None
        assert refusal_of(main / "after") is None
        assert sorted(path.name for path in main.iterdir()) == ["after", "poison"]
        assert cluster.nodes["n1"].wait() == ServerExitCode.CORRUPT
        assert "damaged, read-only" not in cluster.keelfs("volume", "list", cluster.url).stdout


def test_waiving_a_failing_cluster_wide_entry_loses_no_acknowledged_change(home: Path) -> None:
    with FailingCluster(home) as cluster:
        cluster.start()
        main = cluster.mount("main")
        (main / "before").write_bytes(b"kept")
        repair = raft_pb2.Repair()
        log_format.fill_repair(repair, Repair((KeyChange(failing_apply.POISON, b"", encode_counter(9)),)))
        with cluster.admin(cluster.leader()) as client, pytest.raises(ClientError):
            client.repair(repair)
        failed = cluster.wait_for_failure()
        assert len(failed) >= 2
        cluster.start_nodes()
        assert len(cluster.wait_for_failure()) >= 2, "they fail again at each start"

        match = re.search(WAIVE, (home / f"{failed[0]}.log").read_text())
        assert match is not None
        for node in cluster.plan.nodes:
            cluster.keelfs("cluster", "waive", match[1], "--data", cluster.plan.data(node))
        cluster.start_and_wait()
        assert (main / "before").read_bytes() == b"kept"
        assert refusal_of(main / "after") is None
        cluster.add_volume("another")
        cluster.same_state()
