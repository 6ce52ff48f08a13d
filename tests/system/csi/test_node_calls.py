"""Every call of the node service: repeated, interrupted, concurrent, and with wrong, missing and foreign arguments."""

from __future__ import annotations

import errno
import os
import random
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest
from grpc import StatusCode

from keelfs.csi.serving import Mode
from keelfs.protos import csi_pb2 as csi
from tests.kit.budget import Budget
from tests.kit.csi.controller_scene import capability
from tests.kit.csi.node_scene import Scene, refused, staging
from tests.kit.real.cluster import Cluster
from tests.kit.waiting import let_pass, wait_for

CYCLE: Final = ("StageVolume", "PublishVolume", "UnpublishVolume", "UnstageVolume")
REQUIRED: Final = {
    "StageVolume": ("volume_id", "staging_target_path", "volume_capability", "secrets", "volume_context"),
    "UnstageVolume": ("volume_id", "staging_target_path"),
    "PublishVolume": ("volume_id", "target_path", "volume_capability"),
    "UnpublishVolume": ("volume_id", "target_path"),
    "GetVolumeStats": ("volume_id", "volume_path"),
}
BLOCK: Final = csi.VolumeCapability(block=csi.VolumeCapability.BlockVolume(), access_mode=Mode(mode=Mode.SINGLE_NODE_WRITER))
INVALID, PRECONDITION = StatusCode.INVALID_ARGUMENT, StatusCode.FAILED_PRECONDITION
INVALID_CALLS: Final[list[tuple[str, dict[str, Any], StatusCode]]] = [
    ("StageVolume", {"volume_id": "x" * 2000}, INVALID),
    ("StageVolume", {"staging_target_path": "relative"}, INVALID),
    ("StageVolume", {"volume_capability": csi.VolumeCapability()}, INVALID),
    ("StageVolume", {"volume_capability": BLOCK}, PRECONDITION),
    ("StageVolume", {"volume_capability": capability(fs_type="ext4")}, PRECONDITION),
    *(
        ("StageVolume", {"volume_capability": capability(mount_flags=[option])}, INVALID)
        for option in ("suid", "ro,dev", "cache_dir=/etc", "squash=--insecure")
    ),
    *(
        ("StageVolume", {"given": parameters}, INVALID)
        for parameters in ({"path": "../x"}, {"path": "elsewhere"}, {"colour": "red"}, {"cache": "hostPath:/etc"})
    ),
    ("StageVolume", {"secrets": {"servers": "x", "ca.crt": "x", "tls.crt": "x", "tls.key": "x"}}, INVALID),
    ("StageVolume", {"given": {"directory": "", "path": "foreign"}}, StatusCode.PERMISSION_DENIED),
    ("UnstageVolume", {"staging_target_path": "/a/../b"}, INVALID),
    ("PublishVolume", {}, PRECONDITION),
    ("PublishVolume", {"staging_target_path": None}, PRECONDITION),
    ("PublishVolume", {"volume_capability": BLOCK}, PRECONDITION),
    ("PublishVolume", {"volume_capability": capability(volume_mount_group="wheel")}, INVALID),
    *((method, {"target_path": path}, INVALID) for method in CYCLE[1:3] for path in ("/etc", "mount", "/a\0b")),
    ("GetVolumeStats", {}, StatusCode.NOT_FOUND),
    ("GetVolumeStats", {"volume_path": "relative"}, StatusCode.NOT_FOUND),
]


@pytest.fixture(scope="module")
def running(cluster: Cluster, module_home: Path) -> Iterator[Scene]:
    with staging(cluster, module_home) as new_scene:
        yield new_scene


@pytest.fixture
def scene(running: Scene) -> Iterator[Scene]:
    yield running
    wait_for(lambda: not running.leftovers(), "the removal of everything", every_s=0.05)


@pytest.mark.full
def test_the_node_plugin_reports_its_id_topology_and_capabilities(scene: Scene) -> None:
    info = scene.call("GetInfo")
    assert (info.node_id, dict(info.accessible_topology.segments)) == ("node1", {"zone": "north"})
    assert {node_capability.rpc.type for node_capability in scene.call("GetCapabilities").capabilities} == {1, 2, 4, 5, 6}


@pytest.mark.full
@pytest.mark.parametrize(("method", "field"), [(method, field) for method, fields in REQUIRED.items() for field in fields])
def test_a_node_call_with_a_missing_argument_is_refused(scene: Scene, method: str, field: str) -> None:
    with refused(INVALID):
        scene.call(method, **{field: None})


@pytest.mark.parametrize(("method", "fields", "code"), INVALID_CALLS)
def test_a_node_call_with_an_invalid_argument_is_refused(
    scene: Scene, method: str, fields: dict[str, Any], code: StatusCode
) -> None:
    with refused(code):
        scene.call(method, **fields)


def test_staging_a_missing_directory_returns_not_found(scene: Scene) -> None:
    with refused(StatusCode.NOT_FOUND, f"{scene.name}/nothing", "node-stage Secret"):
        scene.call("StageVolume", "nothing")


def test_staging_a_path_below_a_junction_fails_and_suggests_the_right_parameters(scene: Scene) -> None:
    cluster = scene.cluster
    cluster.keelfs("format", cluster.url_of(scene.name), "--store", cluster.store)
    cluster.keelfs("volume", "attach", scene.name, f"{cluster.url}/{scene.name}/far")
    with refused(INVALID, f'set `volume: {scene.name}` and `path: "x/y"`'):
        scene.call("StageVolume", given={"directory": "", "path": f"{scene.name}/far/x/y"})


@pytest.mark.full
def test_concurrent_duplicate_calls_take_effect_once(scene: Scene) -> None:
    for method, mounts in zip(CYCLE, (1, 2, 1, 0), strict=True):
        errors: list[Any] = [call.exception() for call in [scene.begin(method) for _ in range(8)]]
        assert None in errors
        assert {error.code() for error in errors if error} <= {StatusCode.ABORTED}
        scene.call(method)
        assert (len(scene.mounts()), len(scene.pods())) == (mounts, min(mounts, 1))


def test_calls_with_conflicting_arguments_leave_a_published_volume_unchanged(scene: Scene) -> None:
    shared = {"mountSharing": "class"}
    target = scene.use("a", "p1", shared)
    scene.call("StageVolume", "b", "p1", shared)
    foreign = scene.target("a", "other-driver")
    foreign.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", foreign], check=True)
    before = scene.mounts()

    read_only = capability(Mode.MULTI_NODE_READER_ONLY)
    conflicts: list[tuple[str, str, dict[str, Any], StatusCode]] = [
        ("StageVolume", "a", {"staging_target_path": "/other"}, StatusCode.ALREADY_EXISTS),
        ("StageVolume", "a", {"volume_capability": read_only}, StatusCode.ALREADY_EXISTS),
        ("StageVolume", "b", {"volume_id": "a", "staging_target_path": "/staged/a"}, StatusCode.ALREADY_EXISTS),
        ("PublishVolume", "a", {"readonly": True}, StatusCode.ALREADY_EXISTS),
        ("PublishVolume", "b", {"volume_id": "a", "staging_target_path": "/staged/a"}, PRECONDITION),  # one handle, two paths
        ("StageVolume", "a", {"given": {"attachedVolumes": "*"}}, StatusCode.ALREADY_EXISTS),
        ("PublishVolume", "a", {"given": {"attachedVolumes": "*"}}, PRECONDITION),  # one handle, two tokens
        ("PublishVolume", "b", {"target_path": str(target)}, StatusCode.ALREADY_EXISTS),
        ("PublishVolume", "a", {"target_path": str(foreign)}, StatusCode.ALREADY_EXISTS),
        ("PublishVolume", "a", {"staging_target_path": "/staged/b"}, PRECONDITION),
        ("PublishVolume", "a", {"target_path": f"{scene.directory}/pods/missing/a/mount"}, PRECONDITION),
        ("UnstageVolume", "a", {}, PRECONDITION),
        ("GetVolumeStats", "b", {"volume_path": str(target)}, StatusCode.NOT_FOUND),
    ]
    for method, volume, fields, code in conflicts:
        with refused(code):
            scene.call(method, volume, **fields)
    scene.call("UnpublishVolume", "b", target_path=str(target))
    scene.call("UnpublishVolume", "a", target_path=str(foreign))
    scene.call("UnstageVolume", "b", staging_target_path="/staged/a")
    assert scene.mounts() == before
    assert len(scene.pods()) == 1

    subprocess.run(["umount", foreign], check=True)
    scene.leave("a", "p1", "other-driver")
    scene.use("b", "p1", shared).joinpath("file").touch()  # the mount has outlived its first volume
    scene.leave("b")
    assert os.listdir(scene.shared / "b") == ["file"]


@pytest.mark.full
def test_a_volume_is_published_to_pods_in_parallel_with_per_pod_options(scene: Scene) -> None:
    pods = [f"p{number}" for number in range(6)]
    scene.call("StageVolume", volume_capability=capability(mount_flags=["noexec,attr_cache=2s"]))
    calls = [scene.begin("PublishVolume", "a", pod, readonly=pod == "p0") for pod in pods]
    assert [call.exception() for call in calls] == [None] * len(pods)
    (scene.target() / "note").write_text("hello")
    assert (scene.target("a", "p0") / "note").read_text() == "hello"
    with pytest.raises(OSError, match=os.strerror(errno.EROFS)):
        (scene.target("a", "p0") / "other").touch()
    assert ~os.statvfs(scene.target()).f_flag & (os.ST_NOEXEC | os.ST_NOSUID | os.ST_NODEV) == 0
    assert "--attr-cache=2s" in scene.pods()[0]["spec"]["containers"][0]["args"]

    for pod, group in (("first", "3000"), ("second", "4000")):
        scene.call("PublishVolume", "a", pod, volume_capability=capability(volume_mount_group=group))
    top = scene.target().stat()
    assert (top.st_gid, top.st_mode & 0o2070, (scene.target() / "note").stat().st_gid) == (3000, 0o2070, 0)

    with refused(PRECONDITION, "ReadWriteOncePod"):
        scene.call("PublishVolume", "a", "alone", volume_capability=capability(Mode.SINGLE_NODE_SINGLE_WRITER))

    scene.cluster.keelfs("quota", "set", scene.shared / "a", "--bytes", "8MiB")
    # The mount caches statfs for a second, and the driver reuses its first answer for much longer.
    wait_for(lambda: shutil.disk_usage(scene.target()).total == 8 << 20, "the quota")
    stats = scene.call("GetVolumeStats")
    assert not stats.volume_condition.abnormal
    assert stats.usage[0].total == stats.usage[0].used + stats.usage[0].available == 8 << 20
    scene.leave("a", *pods, "first", "second")


def test_a_symlink_in_a_shared_mount_cannot_expose_host_files_to_a_pod(scene: Scene) -> None:
    (scene.shared / "link").symlink_to("/etc")
    scene.call("StageVolume", "link", "p1", {"mountSharing": "class", "warmup": "/,passwd"})
    with refused(StatusCode.UNAVAILABLE, "not a link"):
        scene.call("PublishVolume", "link", volume_capability=capability(volume_mount_group="3000"))
    assert len(scene.mounts()) == 1
    assert "bytes=0" in (scene.directory / "driver.log").read_text()
    scene.call("UnstageVolume", "link")


@pytest.mark.full
def test_retried_calls_succeed_after_a_cancellation_or_a_driver_crash(scene: Scene, budget: Budget) -> None:
    """Each call is interrupted at a random moment."""
    for seed in budget.seeds():
        rng = random.Random(seed)
        for method in CYCLE:
            call = scene.begin(method)
            delays_s = (0.01, 0.05, 0.5) if method in ("StageVolume", "UnstageVolume") else (0.005, 0.02, 0.05)
            let_pass(rng.choice(delays_s) * rng.random(), "the cancellation hits any step")
            call.cancel()
            if seed % 3 != 2:
                scene.kill_driver()
                scene.start()
            scene.call_until_ok(method)
            if method == "PublishVolume":
                (scene.target() / "round").write_text(str(seed))
                assert len(scene.mounts()) == 2
        wait_for(lambda: not scene.leftovers(), "the removal of everything", every_s=0.05)
        assert (scene.shared / "a/round").read_text() == str(seed)
