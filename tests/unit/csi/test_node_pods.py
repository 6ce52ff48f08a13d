"""Mount pods on nodes that are full, busy or short of memory. tests/kubernetes/test_busy_nodes.py uses real pods."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Final, cast
from unittest.mock import Mock

import pytest

from keelfs.csi.api import Json
from keelfs.csi.node import mount_pod, pod_reconciler
from keelfs.csi.node.cluster import Cluster
from keelfs.csi.node.control_groups import PodGroup
from keelfs.csi.node.host import Host
from keelfs.csi.node.mount_pod import Cause
from keelfs.csi.node.record import NodeMountRecord
from keelfs.csi.node.state_dir import StateDir
from keelfs.fuseclient.takeover.status import HolderState, HolderStatus

UID: Final = "0a1b2c3d-0000-4000-8000-123456789abc"
_SLICE: Final = f"pod{UID.replace('-', '_')}.slice"
_FULL: Final = {"reason": "Unschedulable", "message": "0/2 nodes are available: 1 Too many pods. preemption: not eligible"}


def put(path: Path, text: str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


class FullNode:
    """One mount on a node whose only free slot is the placeholder's."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now_s, self.slots, self.has_placeholder, self.delete_attempts = 1000.0, 0, True, 0
        self.pods: dict[str, Json] = {}
        self.record = NodeMountRecord(key="0", owner="0", volume="main", path="", handle="", settings={}, options=[])
        self.state = Mock(StateDir, path=root / "id/state", **{"is_leaving.return_value": False})
        self.set_holder("", HolderState.STARTING, is_alive=False)
        monkeypatch.setattr(pod_reconciler, "time", SimpleNamespace(monotonic=lambda: self.now_s))
        host = Host("node1", root, root, root, cast("Cluster", self), cgroup_root=root)
        self.reconciler = pod_reconciler.PodReconciler(host, self.record, self.state, Mock())

    def set_holder(self, pod: str, state: HolderState, *, is_alive: bool = True) -> None:
        self.state.status.return_value, self.state.has_holder.return_value = HolderStatus(state, holder=pod), is_alive

    async def run(self, seconds: int) -> None:
        for _ in range(seconds):
            await self.reconciler.reconcile({"metadata": {"namespace": "keelfs"}}, "digest")
            self.now_s += 1

    async def start(self) -> str:
        await self.run(3)
        self.set_holder(self.record.pod, HolderState.SERVING)
        await self.run(1)
        return self.record.pod

    async def create_pod(self, pod: Json) -> str:
        self.pods[pod["metadata"]["name"]] = pod | {"status": {"conditions": [_FULL]}}
        return UID

    async def mount_pod(self, name: str) -> Json | None:
        if self.slots and self.pods[name]["status"]:
            self.slots, self.pods[name]["status"] = self.slots - 1, {}
        return self.pods.get(name)

    async def delete_pod(self, name: str) -> None:
        del self.pods[name]

    async def delete_placeholder(self) -> bool:
        had_placeholder, self.has_placeholder = self.has_placeholder, False
        self.slots, self.delete_attempts = self.slots + had_placeholder, self.delete_attempts + 1
        return had_placeholder


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FullNode:
    return FullNode(tmp_path, monkeypatch)


async def test_a_mount_pod_gets_the_slot_of_the_placeholder(node: FullNode) -> None:
    await node.run(30)
    assert (node.delete_attempts, node.reconciler.failure, [pod["status"] for pod in node.pods.values()]) == (1, None, [{}])


@pytest.mark.full
async def test_a_mount_pod_that_does_not_fit_on_its_node_stays_pending_and_reports_why(node: FullNode) -> None:
    node.has_placeholder = False
    await node.run(2)
    waiting = list(node.pods)
    await node.run(3600)
    assert "does not fit on its node (0/2 nodes are available: 1 Too many pods); delete a pod" in node.reconciler.message
    assert node.reconciler.has_failure(Cause.NO_CAPACITY)  # so that a mount that is shutting down keeps its unsynced data
    assert list(node.pods) == waiting
    assert 3 < node.delete_attempts < 10
    node.slots = 1
    await node.run(11)
    assert node.reconciler.failure is None


async def test_an_old_pod_keeps_its_cpu_weight_while_its_successor_is_pending(node: FullNode, tmp_path: Path) -> None:
    uid = UID.replace("a", "b")
    weight = put(tmp_path / f"kubepods/burstable/pod{uid}/cpu.weight", "1\n")
    node.has_placeholder, node.record.pod, node.pods["old"] = False, "old", {"metadata": {"uid": uid}, "status": {}}
    node.set_holder("old", HolderState.SERVING)
    for _ in range(2):
        await node.run(5)
        assert (weight.read_text(), list(node.pods)) == ("157", ["old", node.record.pod])
        weight.write_text("1\n")  # as systemd does when it reloads


async def test_a_crashed_pod_keeps_its_slot_until_its_successor_serves(node: FullNode) -> None:
    first = await node.start()
    node.set_holder(first, HolderState.SERVING, is_alive=False)
    await node.run(60)
    assert list(node.pods) == [first, node.record.pod]
    node.slots = 1
    assert [await node.start()] == list(node.pods) != [first]


async def test_an_oom_killed_worker_is_reported_until_the_mount_serves_again(node: FullNode, tmp_path: Path) -> None:
    weight = put(tmp_path / f"kubepods/burstable/pod{UID}/cpu.weight", "1\n")
    pod = await node.start()
    assert weight.read_text() == "157"
    node.set_holder(pod, HolderState.STARTING)
    put(weight.with_name("memory.events"), "oom 1\noom_kill 1\n")
    await node.run(5)
    assert node.reconciler.failure == mount_pod.OUT_OF_MEMORY
    assert await node.start() == pod
    assert not node.reconciler.failure


def test_a_restarted_container_still_reports_its_oom_kill() -> None:
    ours = {"name": "mount", "state": {"running": {}}, "lastState": {"terminated": {"reason": "OOMKilled"}}}
    injected = {"name": "istio-proxy", "state": {"terminated": {"reason": "Error"}}}
    pod = {"metadata": {"name": "a", "namespace": "keelfs"}, "status": {"containerStatuses": [injected, ours]}}
    assert (mount_pod.failure(pod), mount_pod.needs_replacement(pod)) == (mount_pod.OUT_OF_MEMORY, False)


@pytest.mark.parametrize(
    ("file", "before", "after"),
    [
        (f"cpu/kubepods/burstable/pod{UID}/cpu.shares", "2", "4096"),
        (f"cpu/kubepods/pod{UID}/cpu.shares", "8192", "8192"),
        (f"kubepods.slice/kubepods-burstable.slice/kubepods-burstable-{_SLICE}/cpu.weight", "1", "157"),
        (f"kubepods.slice/kubepods-besteffort.slice/kubepods-besteffort-{_SLICE}/cpu.weight", "1", "157"),
        (f"kubelet.slice/kubelet-kubepods.slice/kubelet-kubepods-burstable.slice/k-{_SLICE}/cpu.weight", "1", "157"),
    ],
)
def test_the_cpu_weight_is_raised_in_each_cgroup_layout(tmp_path: Path, file: str, before: str, after: str) -> None:
    path = put(tmp_path / file, before)
    assert not PodGroup(tmp_path, UID.replace("a", "b")).raise_weight()
    assert not PodGroup(tmp_path, "").raise_weight()
    assert path.read_text() == before
    assert PodGroup(tmp_path, UID).raise_weight()
    assert path.read_text() == after
