"""The test cluster itself: pods reach each other, and nothing outlives the process that has started it."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.kubernetes.harness import linux
from tests.kubernetes.harness.cluster import Kubernetes, start_keeper
from tests.kubernetes.harness.namespace import eventually
from tests.kubernetes.harness.site import ROOT

#: Starts a cluster, prints its directory and the ID of a node's first process, and waits.
_OWNER = """
import time
from tests.kubernetes.harness.cluster import running
with running() as cluster:
    print(cluster.site.directory, cluster.nodes["node1"].pid, flush=True)
    time.sleep(1000)
"""


@pytest.mark.usefixtures("tools")
def test_a_cluster_holds_no_copy_of_the_mount_of_another_test(home: Path) -> None:
    linux.mount("tmpfs", home, "tmpfs")
    try:
        cluster, keeper = start_keeper(outlives_us=False)
        with keeper:
            assert home in [mount.point for mount in linux.mounts()]
            assert home not in [mount.point for mount in linux.mounts(cluster.site.pid)]
    finally:
        linux.detach(home)
    assert not cluster.site.directory.exists()


@pytest.mark.full
@pytest.mark.usefixtures("machine")
def test_a_test_cluster_is_removed_when_the_process_that_created_it_is_killed() -> None:
    with subprocess.Popen([sys.executable, "-c", _OWNER], cwd=ROOT, stdout=subprocess.PIPE, text=True) as owner:
        assert owner.stdout
        name, node = owner.stdout.readline().split()
        directory = Path(name)
        assert linux.cgroups(directory.name)
        owner.kill()
    eventually(lambda: not directory.exists(), "the end of the cluster")
    assert not Path("/proc", node).exists()
    assert not linux.cgroups(directory.name)


@pytest.mark.full
def test_workload_tools_run_and_a_node_recovers_from_a_power_loss(own_kubernetes: Kubernetes) -> None:
    namespace = own_kubernetes.new_namespace()
    namespace.pod("tools", node="node2", restartPolicy="Always")
    namespace.wait_ready("tools")
    namespace.sh("tools", "cd /tmp; fio --name=a --size=1m --rw=write --verify=crc32c; setfacl -m u:7:r a.0.0; python3 -c 1")
    namespace.sh("tools", "cd /tmp; git init -q a; git -C a -c user.name=a -c user.email=a commit --allow-empty -m a")
    assert namespace.sh("tools", "cd /tmp; git clone -q file:///tmp/a b; git -C b log --format=%s") == "a"

    own_kubernetes.nodes["node2"].power_off()
    own_kubernetes.nodes["node2"].power_on()
    eventually(lambda: namespace.exec("tools", "true", check=False).returncode == 0, "the pod's return")
    assert namespace.sh("tools", "ls /tmp") == ""
