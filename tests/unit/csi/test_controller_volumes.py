"""How the controller represents CSI volumes and snapshots in KeelFS."""

from __future__ import annotations

import asyncio
import errno
import json
import stat
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from keelfs.core import machine, reads
from keelfs.core.cluster import formats
from keelfs.core.entry import QUOTA_USER, CreateSnapshot, SetAttrValid
from keelfs.core.inode.inode_flags import TRASHED
from keelfs.csi import names
from keelfs.csi.controller import catalog
from keelfs.csi.controller.tree import ControllerTree
from keelfs.csi.parameters import VolumeAttributes, quantity
from keelfs.csi.secret import VOLUME_KEY
from keelfs.csi.serving import Mode
from keelfs.metaserver.activity import claims
from keelfs.metaserver.backup import archiver
from keelfs.metaserver.backup.archive import Archive
from keelfs.objects.object_store import ObjectStoreError
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.protos import admin_pb2, policy_pb2
from keelfs.protos import csi_pb2 as csi
from keelfs.protos import meta_pb2 as pb
from tests.kit.csi.controller_scene import MIB, OWN_VOLUME, Scene, capability, reading, scene_in, source
from tests.kit.real.cluster import keelfs


@pytest.fixture
async def scene(home: Path) -> AsyncIterator[Scene]:
    async with scene_in(home) as running:
        yield running


@pytest.mark.full
async def test_a_new_directory_has_its_owner_mode_and_exact_quota(scene: Scene) -> None:
    parameters = {"directory": "k8s/new", "pathPattern": "${pvc.namespace}/${pvc.name}", "uid": "7", "gid": "8", "mode": "2770"}
    volume = await scene.create("pvc-a", parameters | {"cache": "emptyDir", "inodes": "3"})
    expected = {"volume": "vol", "path": "k8s/new/team/data", "directory": "k8s/new", "cache": "emptyDir"}
    assert dict(volume.volume_context) == expected | {names.CLAIM_NAME: "data", names.CLAIM_NAMESPACE: "team"}
    path = VolumeAttributes.parse(volume.volume_context).path
    inode = await scene.stat(path)
    assert inode is not None
    assert (inode.uid, inode.gid, inode.mode, volume.capacity_bytes) == (7, 8, stat.S_IFDIR | 0o2770, MIB)
    assert [await scene.fill(f"{path}/a", MIB), await scene.fill(f"{path}/b", 1)] == [0, errno.EDQUOT]
    grown = await scene.call("ControllerExpandVolume", volume_id=volume.volume_id, capacity_range={"required_bytes": 2**63 - 1})
    assert (grown.capacity_bytes, grown.node_expansion_required) == (2**63 - 1, False)
    assert await scene.fill(f"{path}/c", MIB) == 0
    assert (await scene.root.change(mkdir=pb.MkDir(parent=inode.ino, name=b"fourth"))).errno == errno.EDQUOT


@pytest.mark.full
async def test_sessions_report_their_claim_and_a_clone_does_not_inherit_it(scene: Scene) -> None:
    volume = await scene.create("pvc-a")
    await scene.create("pvc-b", {names.CLAIM_NAME: "copy.1"}, **source(volume.volume_id))
    await scene.create("pvc-c", {names.CLAIM_NAME: None}, **source(volume.volume_id))
    mounts = [await scene.site.admin.peer(subdir=b"k8s/pvc-" + name) for name in (b"a", b"b", b"c")]
    async with scene.site.admin.admin_stub() as stub:
        claim_by_session = {
            session.session: session.claim for session in (await stub.Status(admin_pb2.StatusRequest())).sessions
        }
    assert [claim_by_session[mount.attached.session] for mount in mounts] == ["team/data", "team/copy.1", ""]


@pytest.mark.full
async def test_a_claim_gets_the_policy_of_its_storage_class_and_not_that_of_its_clone_source(scene: Scene) -> None:
    purge = {"policy": "remove unused=30d"}
    async with scene.site.admin.admin_stub() as stub:
        await stub.SetVolume(admin_pb2.SetVolumeRequest(name="vol", settings_json='{"trash_days": 0}'))
        with pytest.raises(grpc.aio.AioRpcError, match="--trash-days"):
            await scene.create("pvc-a", purge)
        assert await scene.stat("k8s/pvc-a") is None
        await stub.SetVolume(admin_pb2.SetVolumeRequest(name="vol", settings_json='{"trash_days": 1}'))
        volume = await scene.create("pvc-a", purge)
        assert await scene.create("pvc-a", purge) == volume
        await scene.create("pvc-b", **source(volume.volume_id))
        policies = (await stub.ListPolicies(policy_pb2.ListPoliciesRequest(volume="vol"))).policies
    assert [(entry.path, entry.policy) for entry in policies] == [(b"/k8s/pvc-a", purge["policy"])]


@pytest.mark.full
async def test_a_claim_has_a_limit_of_inodes_that_grows_with_it(scene: Scene) -> None:
    volume = await scene.create("pvc-a")
    account = admin_pb2.QuotaAccount(volume="vol", path="k8s/pvc-a")
    async with scene.site.admin.admin_stub() as stub:
        assert (await stub.GetQuota(account)).limits.inodes == 8192 + 256
        await scene.call("ControllerExpandVolume", volume_id=volume.volume_id, capacity_range={"required_bytes": 4 * MIB})
        assert (await stub.GetQuota(account)).limits.inodes == 8192 + 1024


@pytest.mark.full
async def test_create_volume_accepts_any_name_and_a_missing_capacity(scene: Scene) -> None:
    volume = await scene.create("../ünï code/" + "x" * 100, capacity_range=None)
    assert volume.capacity_bytes == 0
    assert await scene.fill(f"{volume.volume_context['path']}/file", 100 * MIB) == 0


async def test_all_access_modes_are_confirmed_but_block_volumes_are_not(scene: Scene) -> None:
    modes = [capability(mode, mount_flags=["noatime"]) for mode in Mode.Mode.values() if mode]
    volume = await scene.create("pvc-a", volume_capabilities=modes)
    answer = await scene.call("ValidateVolumeCapabilities", volume_id=volume.volume_id, volume_capabilities=modes)
    assert list(answer.confirmed.volume_capabilities) == modes
    block = [{"block": {}, "access_mode": {"mode": 1}}]
    answer = await scene.call("ValidateVolumeCapabilities", volume_id=volume.volume_id, volume_capabilities=block)
    assert not answer.HasField("confirmed")
    assert "block" in answer.message


@pytest.mark.full
async def test_the_topology_parameter_selects_the_accessible_zones(scene: Scene) -> None:
    a, b = (csi.Topology(segments={"zone": zone}) for zone in "ab")
    requirement = csi.TopologyRequirement(requisite=[a, b], preferred=[b, a])
    for topology, places in {"any": [], "allowed": [a, b], "first": [b]}.items():
        volume = await scene.create(topology, {"topology": topology}, accessibility_requirements=requirement)
        assert list(volume.accessible_topology) == places


async def test_a_csi_snapshot_has_a_hold_and_outlives_its_source_volume(scene: Scene) -> None:
    volume = await scene.create("pvc-a")
    await scene.fill("k8s/pvc-a/before", 8192)
    request = {"name": "snapshot-a", "source_volume_id": volume.volume_id}
    snapshot = (await scene.call("CreateSnapshot", **request)).snapshot
    assert (snapshot.size_bytes, snapshot.ready_to_use, snapshot.source_volume_id) == (MIB, True, volume.volume_id)
    assert snapshot.creation_time.seconds > 1_700_000_000
    await scene.fill("k8s/pvc-a/after", 1)
    assert await scene.paths("k8s/pvc-a") == {"k8s/pvc-a/before", "k8s/pvc-a/after"}
    pod = await scene.site.mounted("pod", path=b"k8s/pvc-a")
    assert await scene.snapshots() == {"snapshot-a kubernetes"}
    (own,) = (await pod.read(list_snapshots=pb.ListSnapshots(ino=pod.root))).snapshots
    release = pb.HoldSnapshot(number=own.number, hold="kubernetes", release=True)
    assert (await pod.change(hold_snapshot=release)).errno == errno.EPERM
    hidden = await scene.stat("k8s/.csi")
    assert hidden is not None
    assert (hidden.uid, stat.S_IMODE(hidden.mode)) == (0, 0o700)

    clone = await scene.create("pvc-clone", **source(volume.volume_id))
    await scene.call("DeleteVolume", volume_id=volume.volume_id)
    assert await scene.create("pvc-clone", **source(volume.volume_id)) == clone
    assert (await scene.call("CreateSnapshot", **request)).snapshot == snapshot
    assert (await scene.call("GetSnapshot", snapshot_id=snapshot.snapshot_id)).snapshot == snapshot
    restored = await scene.create("pvc-b", {"directory": "k8s/other"}, **source(snapshot.snapshot_id))
    assert restored.content_source.snapshot.snapshot_id == snapshot.snapshot_id
    assert await scene.paths("k8s/other/pvc-b") == {"k8s/other/pvc-b/before"}
    assert len(await scene.paths("k8s/pvc-clone")) == 2
    assert await scene.quotas() == {"k8s/other/pvc-b": MIB, "k8s/pvc-clone": MIB}


async def test_a_clone_that_exceeds_the_storage_class_quota_fails_and_leaves_nothing(scene: Scene) -> None:
    volume = await scene.create("pvc-a", secrets=scene.secret("admin"))
    await scene.fill("k8s/pvc-a/file", MIB)
    async with scene.site.admin.admin_stub() as stub:
        await stub.SetQuota(
            admin_pb2.SetQuotaRequest(account=admin_pb2.QuotaAccount(volume="vol", path="k8s"), bytes=MIB + 4096)
        )
    before = await scene.state()
    with pytest.raises(grpc.aio.AioRpcError, match="RESOURCE_EXHAUSTED"):
        await scene.create("pvc-b", **source(volume.volume_id))
    assert await scene.state() == before
    await scene.call("CreateSnapshot", name="s", source_volume_id=volume.volume_id)  # these two copy nothing
    await scene.create("pvc-b", **reading("vol/k8s@s"))


@pytest.mark.full
async def test_read_only_claims_mount_a_snapshot_that_is_deleted_with_the_last_claim(scene: Scene) -> None:
    start, volume = await scene.state(), await scene.create("pvc-a")
    await scene.fill("k8s/pvc-a/file", 8192)
    await scene.call("CreateSnapshot", name="s", source_volume_id=volume.volume_id)
    first, second = [await scene.create(name, **reading("vol/k8s@s")) for name in ("data", "pvc-c")]
    assert (first.volume_context["path"], first.capacity_bytes) == ("k8s/pvc-a/.snapshots/s", MIB)
    assert await scene.quotas() == {"k8s/pvc-a": MIB}
    elsewhere = await scene.create("pvc-d", {"directory": "k8s/other"}, **reading("vol/k8s@s"))
    assert await scene.paths(elsewhere.volume_context["path"]) == {"k8s/other/pvc-d/file"}
    await scene.call("DeleteVolume", volume_id=volume.volume_id)
    await scene.call("DeleteSnapshot", snapshot_id="vol/k8s@s")
    await scene.call("DeleteVolume", volume_id=second.volume_id)

    assert await scene.snapshots() == {"s kubernetes"}
    assert await scene.create("data", **reading("vol/k8s@s")) == first
    grown = await scene.call("ControllerExpandVolume", volume_id=first.volume_id, capacity_range={"required_bytes": 2 * MIB})
    assert grown.capacity_bytes == 2 * MIB
    clone = await scene.create("pvc-a", **source(first.volume_id))
    assert await scene.paths("k8s/pvc-a") == {"k8s/pvc-a/file"}
    for method, fields, message in (
        ("GetSnapshot", {"snapshot_id": "vol/k8s@s"}, "NOT_FOUND"),
        ("CreateVolume", scene.creation("pvc-e", **reading("vol/k8s@s")), "NOT_FOUND"),
        ("CreateSnapshot", {"name": "s", "source_volume_id": volume.volume_id}, "claims still use it"),
        ("CreateSnapshot", {"name": "t", "source_volume_id": first.volume_id}, "use that snapshot"),
    ):
        with pytest.raises(grpc.aio.AioRpcError, match=message):
            await scene.call(method, **fields)

    mount = await scene.site.admin.peer(subdir=first.volume_context["path"].encode())
    assert not (await mount.lookup(b"file", mount.root)).errno
    with pytest.raises(grpc.aio.AioRpcError, match=r"(?s)FAILED_PRECONDITION.*is mounted"):
        await scene.call("DeleteVolume", volume_id=first.volume_id)
    await mount.send(pb.ClientFrame(detach=True))
    await mount.ending()
    for claim in (first, clone, elsewhere):
        await scene.call("DeleteVolume", volume_id=claim.volume_id)
    assert {entry for entry in await scene.state() if not entry.startswith((".trash", "k8s/other"))} == start - {".trash"}


@pytest.mark.full
async def test_a_refused_snapshot_names_the_remedy_and_leaves_nothing(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    request = {"name": "s", "source_volume_id": (await scene.create("pvc-a")).volume_id}
    await scene.mkdir("k8s/pvc-a/.snapshots")
    await scene.site.grant("old", path=b"k8s", quotas=True)
    before = await scene.state()
    with pytest.raises(grpc.aio.AioRpcError, match=r"named \.snapshots at its top; rename it"):
        await scene.call("CreateSnapshot", **request)
    monkeypatch.setitem(machine.OPS, CreateSnapshot, machine.OPS[CreateSnapshot]._replace(since=formats.NEWEST + 1))
    for name, message in (("admin", "needs a state of format.*keelfs cluster finalize"), ("old", "--snapshots")):
        with pytest.raises(grpc.aio.AioRpcError, match=message):
            await scene.call("CreateSnapshot", **request, secrets=scene.secret(name))
    assert await scene.state() == before


@pytest.mark.full
@pytest.mark.parametrize(("reclaim", "is_kept"), [("trash", True), ("remove", False)])
async def test_the_reclaim_parameter_decides_whether_a_deleted_claim_goes_to_the_trash(
    scene: Scene, reclaim: str, is_kept: bool
) -> None:
    admin = scene.secret("admin")
    volume = await scene.create("pvc-a", {"reclaim": reclaim}, secrets=admin)
    await scene.fill("k8s/pvc-a/file", 1)
    await scene.call("CreateSnapshot", name="s", source_volume_id=volume.volume_id, secrets=admin)
    await scene.call("DeleteVolume", volume_id=volume.volume_id, secrets=admin)
    await scene.call("DeleteSnapshot", snapshot_id="vol/k8s@s", secrets=admin)
    assert await scene.stat("k8s/pvc-a") is None
    assert len([path for path in await scene.paths(".trash") if path.endswith("/file")]) == is_kept


@pytest.mark.full
async def test_a_directory_that_replaced_a_claims_directory_is_left_alone(scene: Scene) -> None:
    volume = await scene.create("pvc-a")
    await scene.move("k8s/pvc-a", "k8s/moved")
    await scene.mkdir("k8s/pvc-a")
    with pytest.raises(grpc.aio.AioRpcError, match="NOT_FOUND"):
        await scene.call("ControllerExpandVolume", volume_id=volume.volume_id, capacity_range={"required_bytes": 2 * MIB})
    await scene.call("DeleteVolume", volume_id=volume.volume_id)
    with pytest.raises(grpc.aio.AioRpcError, match="was not created for this claim"):
        await scene.create("pvc-a")
    assert {"k8s/pvc-a", "k8s/moved"} <= await scene.state()


@pytest.mark.full
async def test_a_directory_swapped_in_during_delete_volume_is_left_alone(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    volume, remove = await scene.create("pvc-a"), ControllerTree.remove

    async def swap_then_remove(tree: ControllerTree, path: str, ino: int, **options: Any) -> None:
        if path == "k8s/pvc-a":
            await scene.move(path, "k8s/moved")
            await scene.mkdir(path)
        await remove(tree, path, ino, **options)

    monkeypatch.setattr(ControllerTree, "remove", swap_then_remove)
    await scene.call("DeleteVolume", volume_id=volume.volume_id)
    assert {"k8s/pvc-a", "k8s/moved"} <= await scene.state()


async def test_a_symbolic_link_in_the_path_is_not_followed(scene: Scene) -> None:
    await scene.mkdir("k8s/victim")
    await scene.change(symlink=pb.SymLink(**await scene.place("k8s/team"), target=b"victim"))
    with pytest.raises(grpc.aio.AioRpcError, match="is not a directory"):
        await scene.create("pvc-a", {"pathPattern": "${pvc.namespace}/${pvc.name}"})


@pytest.mark.full
@pytest.mark.parametrize(("path", "note"), [("k8s/pvc-a", claims.MARK), ("k8s/.csi/volumes/pvc-a", catalog.DATA_INODE)])
async def test_a_claim_is_recognized_if_only_its_mark_or_its_inode_has_changed(scene: Scene, path: str, note: bytes) -> None:
    volume = await scene.create("pvc-a")
    await scene.change(setxattr=pb.SetXattr(ino=await scene.ino(path), name=note, value=b"1"))
    await scene.call("DeleteVolume", volume_id=volume.volume_id)
    assert await scene.stat("k8s/pvc-a") is None


async def test_a_dedicated_volume_is_deleted_with_its_objects_unless_it_is_mounted(scene: Scene) -> None:
    start, admin = await scene.state(), scene.secret("admin")
    volume = await scene.create("pvc-a", OWN_VOLUME | {"store": f"file://{scene.store}"}, secrets=admin)
    assert (volume.volume_context["volume"], volume.volume_context["path"]) == ("csi-pvc-a", "data")
    (scene.store / "csi-pvc-a" / "object").write_bytes(b"data")
    await scene.call(
        "ControllerExpandVolume", volume_id=volume.volume_id, capacity_range={"required_bytes": 2 * MIB}, secrets=admin
    )
    pod = await scene.site.admin.peer(volume="csi-pvc-a", subdir=b"data")
    assert (await pod.read(statfs=pb.StatFs(ino=pod.root))).statfs.bytes_total == 2 * MIB
    with pytest.raises(grpc.aio.AioRpcError, match="FAILED_PRECONDITION"):
        await scene.call("DeleteVolume", volume_id=volume.volume_id, secrets=admin)
    assert (scene.store / "csi-pvc-a" / "object").exists()
    await pod.send(pb.ClientFrame(detach=True))
    await scene.state()
    await scene.call("DeleteVolume", volume_id=volume.volume_id, secrets=admin)
    assert await scene.state() == start


@pytest.mark.full
async def test_deleting_a_dedicated_volume_keeps_its_objects_until_no_backup_needs_them(
    scene: Scene, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    start, admin, store = await scene.state(), scene.secret("admin"), home / "backups"
    volume = await scene.create("pvc-a", OWN_VOLUME | {"store": f"file://{scene.store}"}, secrets=admin)
    (data := scene.store / "csi-pvc-a" / "object").write_bytes(b"data")
    store.mkdir()
    async with scene.site.admin.admin_stub() as stub:
        assert not (await stub.GetBackups(admin_pb2.GetBackupsRequest())).is_set, "a tenant's store got the backups"
        await stub.SetBackups(admin_pb2.SetBackupsRequest(store=f"file://{store}", secret=bytes(32)))
        uuid = (await stub.RunBackup(admin_pb2.RunBackupRequest(volume="csi-pvc-a"))).uuid
    await scene.state()

    def is_listed() -> bool:
        return any(store.glob(f"_backups/*/volumes/{uuid}/*"))

    def unavailable(*_: object) -> None:
        raise ObjectStoreError("the store is away", transient=True)

    monkeypatch.setattr(archiver, "INTERVAL_S", 0.05)
    for failing, stays_listed in (("remove", True), ("add_segment", False)):  # the latest state needs the objects too
        with monkeypatch.context() as patched:
            patched.setattr(Archive, failing, unavailable)
            with pytest.raises(grpc.aio.AioRpcError, match="the store is away"):
                await scene.call("DeleteVolume", volume_id=volume.volume_id, secrets=admin)
        assert (data.exists(), is_listed()) == (True, stays_listed)
    await scene.call("DeleteVolume", volume_id=volume.volume_id, secrets=admin)
    assert (await scene.state(), is_listed()) == (start, False)


@pytest.mark.full
async def test_a_dedicated_volume_is_encrypted_with_the_first_key_of_the_secret(scene: Scene) -> None:
    keys = [bytes([number]) * 32 for number in (1, 2)]
    admin = scene.secret("admin") | {VOLUME_KEY: "\n".join(key.hex() for key in keys)}
    volume = await scene.create("pvc-a", OWN_VOLUME | {"store": f"file://{scene.store}"}, secrets=admin)
    async with scene.site.admin.admin_stub() as stub:
        volumes = {info.name: info for info in (await stub.ListVolumes(admin_pb2.ListVolumesRequest())).volumes}
    encryption = VolumeSettings.parse(volumes[volume.volume_context["volume"]].settings_json).encryption
    assert encryption is not None
    assert encryption.unwrap(keys[:1], "the first key")


@pytest.mark.full
async def test_a_foreign_volume_of_the_same_name_is_neither_used_nor_destroyed(scene: Scene) -> None:
    store, admin = f"file://{scene.store}", scene.secret("admin")
    await scene.site.admin.make_volume("csi-pvc-a", store=store)
    owner = await scene.site.admin.peer(volume="csi-pvc-a")
    await owner.change(mkdir=pb.MkDir(parent=owner.root, name=b"precious"))
    await owner.send(pb.ClientFrame(detach=True))
    with pytest.raises(grpc.aio.AioRpcError, match="ALREADY_EXISTS"):
        await scene.create("pvc-a", OWN_VOLUME | {"store": store}, secrets=admin)
    await scene.state()
    await scene.call("DeleteVolume", volume_id="csi-pvc-a:pvc-a", secrets=admin)
    assert "volume csi-pvc-a" in await scene.state()


def test_quantity_parses_kubernetes_quantities() -> None:
    sizes = {"1Gi": 2**30, "1G": 10**9, "1.5Ki": 1536, "2k": 2000, "1e3": 1000, "1E": 10**18, "1500m": 2, "7": 7}
    assert {text: quantity(text) for text in sizes} == sizes


async def run_trash(scene: Scene, *words: str, client: str = "admin", path: str = "") -> str:
    """Run `keelfs trash` on the volume, and return its output."""
    files = {"CA": "ca.crt", "CERT": f"{client}.crt", "KEY": f"{client}.key"}
    env = {f"KEELFS_TLS_{name}": str(scene.site.certs / file) for name, file in files.items()}
    url = f"keel://{scene.site.admin.listen}/vol{path}"
    return (await asyncio.to_thread(keelfs, "trash", words[0], url, *words[1:], env=env)).stdout


@pytest.mark.full
async def test_an_administrator_finds_a_deleted_claim_in_the_trash_and_brings_it_back(scene: Scene) -> None:
    volume = await scene.create("pvc-a")
    await scene.fill("k8s/pvc-a/file", 8192)
    await scene.call("DeleteVolume", volume_id=volume.volume_id)
    claim = {"namespace": "team", "name": "data", "persistent_volume": "pvc-a", "capacity": 1 << 20, "used": 8192}
    listed = json.loads(await run_trash(scene, "list", "--json"))
    assert {record["path"]: record["claim"] for record in listed if record["claim"]} == {"k8s/pvc-a": claim}
    assert "8 KiB of 1 MiB k8s/pvc-a team/data" in " ".join((await run_trash(scene, "list")).split())
    await run_trash(scene, "restore", "k8s/pvc-a")
    assert await scene.paths("k8s/pvc-a") == {"k8s/pvc-a/file"}
    assert await scene.quotas() == {"k8s/pvc-a": 1 << 20}


@pytest.mark.full
@pytest.mark.parametrize("forged", [b"team/\x1b[2J", b"team/<b>", b"\xff/data", b"team/" + b"a" * 300])
async def test_the_trash_ignores_a_forged_name_of_a_claim(scene: Scene, forged: bytes) -> None:
    volume = await scene.create("pvc-a")
    await scene.change(setxattr=pb.SetXattr(ino=await scene.ino("k8s/pvc-a"), name=claims.CLAIM_NAME, value=forged))
    await scene.call("DeleteVolume", volume_id=volume.volume_id)
    async with scene.site.admin.admin_stub() as stub:
        reply = await stub.RecentTrash(admin_pb2.RecentTrashRequest(volume="vol"))
    assert [entry.claim.name for entry in reply.entries if entry.HasField("claim")] == [""]


@pytest.mark.full
@pytest.mark.parametrize("client", ["admin", "csi"])
async def test_a_deleted_claim_comes_back_whole_if_only_some_owners_have_quotas(scene: Scene, client: str) -> None:
    volume = await scene.create("pvc-a")
    await scene.mkdir("k8s/pvc-a/of-root")
    await scene.fill("k8s/pvc-a/of-root/file", 1)
    file = await scene.ino("k8s/pvc-a/of-root/file")
    await scene.change(setattr=pb.SetAttr(ino=file, valid=SetAttrValid.UID, uid=7))
    async with scene.site.admin.admin_stub() as stub:
        account = admin_pb2.QuotaAccount(volume="vol", kind=QUOTA_USER, number=7)
        await stub.SetQuota(admin_pb2.SetQuotaRequest(account=account, bytes=1 << 30))
    await scene.call("DeleteVolume", volume_id=volume.volume_id)
    assert reads.getattr(scene.site.server.resources.store, file).flags & TRASHED, "it is an entry of its own"
    await run_trash(scene, "restore", "pvc-a", client=client, path="/k8s")
    assert await scene.stat("k8s/pvc-a/of-root/file") is not None


async def remove(scene: Scene, path: str) -> None:
    """Move a file or an empty directory to the trash."""
    async with scene.site.admin.admin_stub() as stub:
        await stub.RemoveTree(admin_pb2.RemoveTreeRequest(volume="vol", path=path.encode()))


@pytest.mark.full
@pytest.mark.parametrize("client", ["admin", "csi"])
async def test_a_claim_comes_back_without_complaints_about_files_that_it_had_replaced(scene: Scene, client: str) -> None:
    volume = await scene.create("pvc-a")
    await scene.mkdir("k8s/pvc-a/run")
    await scene.mkdir("k8s/pvc-a/run/tmp")
    for path in ("k8s/pvc-a/run/latest", "k8s/pvc-a/run/tmp/part"):
        await scene.fill(path, 1)
        await remove(scene, path)
    await remove(scene, "k8s/pvc-a/run/tmp")
    await scene.mkdir("k8s/pvc-a/run/tmp")
    await scene.fill("k8s/pvc-a/run/latest", 2)
    before = await scene.paths("k8s/pvc-a")
    await scene.call("DeleteVolume", volume_id=volume.volume_id)
    report = await run_trash(scene, "restore", "pvc-a", "--json", client=client, path="/k8s")
    assert json.loads(report) == {"restored": 1, "skipped": 0, "failed": []}
    assert await scene.paths("k8s/pvc-a") == before


@pytest.mark.full
@pytest.mark.parametrize("to", ["", "elsewhere"])
async def test_a_claim_comes_back_without_the_files_of_an_earlier_namesake(scene: Scene, to: str) -> None:
    await scene.mkdir("elsewhere")
    for name in ("old", "new"):
        volume = await scene.create("pvc-a")
        await scene.mkdir("k8s/pvc-a/run")
        await scene.fill(f"k8s/pvc-a/run/{name}", 1)
        await remove(scene, f"k8s/pvc-a/run/{name}")
        await scene.call("DeleteVolume", volume_id=volume.volume_id)
    await run_trash(scene, "restore", "k8s/pvc-a", *["--to", f"keel://{scene.site.admin.listen}/vol/{to}"] * bool(to))
    top = to or "k8s"
    assert {path for path in await scene.paths(top) if ".csi" not in path} == {
        f"{top}/pvc-a{rest}" for rest in ("", "/run", "/run/new")
    }
