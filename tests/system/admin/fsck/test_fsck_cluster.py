"""fsck repairs a cluster as a whole: all nodes make the same repair, or none does."""

from __future__ import annotations

from pathlib import Path

import pytest

from keelfs.admin.fsck.findings import Findings
from keelfs.admin.fsck.run import FsckOptions, run
from keelfs.admin.fsck.source import LiveCluster
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import FsckExitCode
from tests.kit.real.cluster import Cluster
from tests.kit.servers.checking import silent
from tests.system.admin.fsck.damage import damage

REPAIR = FsckOptions(repair=True, execute=True)


def fsck(cluster: Cluster, node: str, options: FsckOptions) -> Findings:
    """Run fsck on the state of `node`. It runs in this process, to save the startup time of a command."""
    with cluster.admin(node) as client:
        return run(LiveCluster(client, cluster.connect), options, silent, print)


@pytest.mark.full
def test_fsck_repairs_three_nodes_only_if_their_states_are_equal(home: Path) -> None:
    with Cluster(home, 3, ("--verify-interval", "0s")) as cluster:
        cluster.start()
        quiet = cluster.mount("mnt") / "quiet"
        quiet.mkdir()
        (quiet / "nameless").write_bytes(b"whole" * 30_000)
        (quiet / "counted").write_bytes(b"counted")
        cluster.unmount("mnt")
        cluster.same_state()
        cluster.stop()

        damage(cluster.data("n2"))
        cluster.start_nodes(cluster.nodes)
        cluster.healthy()
        with pytest.raises(ClientError, match="n2 differs"):
            fsck(cluster, "n2", REPAIR)
        cluster.stop()

        damage(cluster.data("n1"))
        damage(cluster.data("n3"))
        cluster.start_nodes(cluster.nodes)
        cluster.same_state()
        repaired = fsck(cluster, "n1", REPAIR)
        assert repaired.exit_code == FsckExitCode.REPAIRED, repaired
        assert {"I3", "I14", "I27"} <= repaired.counts.keys()
        cluster.same_state()
        assert fsck(cluster, "n3", FsckOptions()).exit_code == FsckExitCode.OK
        (recovered,) = (cluster.mount("mnt") / "lost+found").iterdir()
        assert recovered.read_bytes() == b"whole" * 30_000
