"""What the standard snapshotter and provisioner need of the controller's answers about snapshots."""

from __future__ import annotations

import errno
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc import StatusCode as Code

from keelfs.core.ops import snapshot as snapshot_ops
from keelfs.csi.controller import listing
from keelfs.protos import admin_pb2
from keelfs.protos import csi_pb2 as csi
from keelfs.protos import meta_pb2 as pb
from tests.kit.csi.controller_scene import MIB, Scene, outcome, scene_in, source
from tests.kubernetes.stand_ins.objects import SECRET_OF_CONTENT
from tests.kubernetes.stand_ins.snapshotter import NOT_FINAL

VOLUME = "vol/k8s:pvc-a"


@pytest.fixture
async def scene(home: Path) -> AsyncIterator[Scene]:
    async with scene_in(home) as running:
        await running.create("pvc-a")
        yield running


async def create_snapshot(scene: Scene, name: str, volume: str = VOLUME, **fields: Any) -> csi.Snapshot:
    snapshot: csi.Snapshot = (await scene.call("CreateSnapshot", name=name, source_volume_id=volume, **fields)).snapshot
    return snapshot


async def listed(scene: Scene, **fields: Any) -> list[csi.Snapshot]:
    return [entry.snapshot for entry in (await scene.call("ListSnapshots", **fields)).entries]


@pytest.mark.full
async def test_a_snapshot_beyond_a_limit_gets_a_final_error_and_deletion_still_works(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = await create_snapshot(scene, "first")
    before = await scene.state()
    monkeypatch.setattr(snapshot_ops, "DIRECTORY_MAX", 1)
    assert await outcome(create_snapshot(scene, "second")) is Code.FAILED_PRECONDITION
    async with scene.site.admin.admin_stub() as stub:  # no room for the catalog's entry
        await stub.SetQuota(admin_pb2.SetQuotaRequest(account=admin_pb2.QuotaAccount(volume="vol", path="k8s"), inodes=1))
    assert await outcome(create_snapshot(scene, "second")) is Code.FAILED_PRECONDITION
    assert await scene.state() == before | {"quota k8s 0"}
    await scene.call("DeleteSnapshot", snapshot_id=first.snapshot_id)
    assert not await scene.snapshots()


@pytest.mark.full
async def test_a_failed_csi_snapshot_call_is_retryable_if_the_snapshot_was_created(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the snapshotter would forget the snapshot, and the claim would be charged for it forever."""
    with monkeypatch.context() as patched:
        patched.setattr(snapshot_ops, "HOLDS_MAX", 0)
        assert await outcome(create_snapshot(scene, "s")) in NOT_FINAL
        assert await scene.snapshots() == {"s"}
    await create_snapshot(scene, "s")
    assert await scene.snapshots() == {"s kubernetes"}


@pytest.mark.full
async def test_the_restore_size_of_a_snapshot_is_the_capacity_of_its_source(scene: Scene) -> None:
    await scene.site.grant("snapshotter", path=b"k8s", snapshots=True)
    assert (await create_snapshot(scene, "empty", secrets=scene.secret("snapshotter"))).size_bytes == MIB
    await scene.fill("k8s/pvc-a/file", MIB // 2)
    snapshot = await create_snapshot(scene, "half")
    await scene.call("ControllerExpandVolume", volume_id=VOLUME, capacity_range={"required_bytes": 2 * MIB})
    assert await create_snapshot(scene, "half") == snapshot
    await scene.create("pvc-b", capacity_range={"required_bytes": snapshot.size_bytes}, **source(snapshot.snapshot_id))
    assert [await scene.fill("k8s/pvc-b/more", MIB // 2), await scene.fill("k8s/pvc-b/most", 1)] == [0, errno.EDQUOT]


async def test_a_snapshot_handle_is_validated_and_a_missing_secret_is_explained(scene: Scene) -> None:
    snapshot = await create_snapshot(scene, "s")
    await scene.call("DeleteVolume", volume_id=VOLUME)
    assert await listed(scene, snapshot_id=snapshot.snapshot_id) == [snapshot]
    for wrong in ("vol/k8s@never", "vol/k8s/gone@s", VOLUME, "nonsense"):
        assert await listed(scene, snapshot_id=wrong) == []
    for method, advice in (("ListSnapshots", "snapshotter-list-secret-name"), ("DeleteSnapshot", f"{SECRET_OF_CONTENT}name")):
        with pytest.raises(grpc.aio.AioRpcError, match=advice):
            await scene.call(method, snapshot_id=snapshot.snapshot_id, secrets=None)
    await scene.call("DeleteSnapshot", snapshot_id=snapshot.snapshot_id)
    assert await listed(scene, snapshot_id=snapshot.snapshot_id) == []


async def test_list_snapshots_shows_only_what_the_secret_grants_access_to(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    await scene.site.admin.make_volume("foreign")
    await scene.site.grant("tenant", path=b"k8s/team", snapshots=True)
    admin, tenant = scene.secret("admin"), scene.secret("tenant")
    of_team = (await scene.create("pvc-b", {"directory": "k8s/team"})).volume_id
    at_top = (await scene.create("pvc-c", {"volume": "foreign", "directory": None}, secrets=admin)).volume_id
    foreign, own = await create_snapshot(scene, "c", at_top, secrets=admin), await create_snapshot(scene, "b", of_team)
    other = await create_snapshot(scene, "a")
    assert await listed(scene, secrets=tenant) == [own]
    assert await listed(scene, secrets=tenant, source_volume_id=VOLUME) == []
    for handle in (other.snapshot_id, "vol/k8s@never", foreign.snapshot_id):
        assert await outcome(listed(scene, secrets=tenant, snapshot_id=handle)) is Code.PERMISSION_DENIED
    assert await listed(scene, source_volume_id=VOLUME) == [other]

    page = await scene.call("ListSnapshots", secrets=admin, max_entries=2)
    rest = await scene.call("ListSnapshots", secrets=admin, starting_token=page.next_token)
    assert [[entry.snapshot for entry in response.entries] for response in (page, rest)] == [[foreign, own], [other]]
    assert not rest.next_token
    assert await outcome(listed(scene, starting_token="nonsense")) is Code.ABORTED
    monkeypatch.setattr(listing, "ENTRIES_MAX", 3)
    assert await outcome(listed(scene)) is Code.FAILED_PRECONDITION


@pytest.mark.full
async def test_a_claim_from_a_private_directory_keeps_the_permissions_that_its_pods_need(
    scene: Scene, caplog: pytest.LogCaptureFixture
) -> None:
    await scene.change(mkdir=pb.MkDir(**await scene.place("k8s/private"), mode=0o700))
    claim = (await scene.create("pvc-b", {"directory": "k8s/private", "uid": "7", "gid": "8", "mode": "2775"})).volume_id
    snapshot = (await create_snapshot(scene, "s", claim)).snapshot_id
    await scene.create("pvc-e", {"directory": "k8s/private"}, **source(claim))
    assert "more users" not in caplog.text
    await scene.create("pvc-c", **source(claim))
    await scene.call("DeleteVolume", volume_id=claim)
    await scene.create("pvc-d", **source(snapshot))
    for path in ("k8s/pvc-c", "k8s/pvc-d"):
        assert (copy := await scene.stat(path)) is not None
        assert (copy.uid, copy.gid, copy.mode & 0o7777, (await scene.quotas())[path]) == (7, 8, 0o2775, MIB)
    assert "not kept" not in caplog.text
    assert caplog.text.count("may admit more users") == 2
