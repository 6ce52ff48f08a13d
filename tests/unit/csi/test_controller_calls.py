"""Every call of the identity and controller services: with bad arguments, repeated, interrupted and concurrent."""

from __future__ import annotations

import asyncio
import itertools
import os
from collections import Counter
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any, NamedTuple

import grpc
import pytest
from grpc import StatusCode as Code

from keelfs import __version__
from keelfs.csi import names
from keelfs.csi.controller import own_volumes, volumes
from keelfs.csi.controller.service import Controller
from keelfs.csi.controller.shares import ADMITTED_MAX, RUNNING_MAX
from keelfs.csi.controller.tree import ControllerTree
from keelfs.csi.serving import Mode
from keelfs.protos import csi_pb2 as csi
from keelfs.protos import csi_pb2_grpc
from keelfs.rpc.admin_client import AdminClient
from tests.kit.csi.controller_scene import MIB, OWN_VOLUME, Scene, capability, outcome, reading, scene_in, source
from tests.kit.waiting import until

VOLUME, SNAPSHOT = "vol/k8s:pvc-a", "vol/k8s@snapshot-a"
BLOCK = csi.VolumeCapability(block=csi.VolumeCapability.BlockVolume(), access_mode=Mode(mode=Mode.SINGLE_NODE_WRITER))
BAD = Code.INVALID_ARGUMENT


@pytest.fixture
async def scene(home: Path) -> AsyncIterator[Scene]:
    """A scene with VOLUME, which contains 8 KiB, and its SNAPSHOT."""
    async with scene_in(home) as running:
        await running.create("pvc-a")
        assert not await running.fill("k8s/pvc-a/file", 8192)
        await running.call("CreateSnapshot", name="snapshot-a", source_volume_id=VOLUME)
        yield running


@pytest.mark.full
async def test_the_driver_reports_its_identity_and_capabilities(scene: Scene) -> None:
    identity = csi_pb2_grpc.IdentityStub(scene.channel)
    info = await identity.GetPluginInfo(csi.GetPluginInfoRequest())
    assert (info.name, info.vendor_version) == ("csi.keelfs.io", __version__)
    assert (await identity.Probe(csi.ProbeRequest())).ready.value
    # The specification's bytes for CONTROLLER_SERVICE and for expansion ONLINE.
    plugin = await identity.GetPluginCapabilities(csi.GetPluginCapabilitiesRequest())
    assert plugin.SerializeToString().hex() == "0a040a020801" + "0a0412020801"
    offered = await csi_pb2_grpc.ControllerStub(scene.channel).ControllerGetCapabilities(csi.ControllerGetCapabilitiesRequest())
    assert {offer.rpc.type for offer in offered.capabilities} == {1, 5, 6, 7, 9, 13, 15}
    raw: Callable[[str], Any] = scene.channel.unary_unary
    for method in ("ListVolumes", "GetCapacity", "ControllerPublishVolume", "ControllerModifyVolume"):
        assert await outcome(raw(f"/csi.v1.Controller/{method}")(b"")) is Code.UNIMPLEMENTED
    assert await outcome(raw("/csi.v1.Controller/CreateVolume")(b"\xff\xff")) is not Code.OK


#: Overrides of the StorageClass parameters, overrides of the request, and the expected status code.
CREATIONS: list[tuple[dict[str, Any], dict[str, Any], Code]] = [
    ({}, {"name": None}, BAD),
    ({}, {"name": "n" * 129}, BAD),
    ({}, {"volume_capabilities": None}, BAD),
    ({}, {"volume_capabilities": [{}]}, BAD),
    ({}, {"volume_capabilities": [{"mount": {}}]}, BAD),
    ({}, {"volume_capabilities": [capability(), BLOCK]}, BAD),
    ({}, {"volume_capabilities": [capability(99)]}, BAD),
    ({}, {"volume_capabilities": [capability(fs_type="ext4")]}, BAD),
    ({}, {"capacity_range": {"required_bytes": -1}}, BAD),
    ({}, {"capacity_range": {"required_bytes": 2, "limit_bytes": 1}}, BAD),
    ({}, {"mutable_parameters": {"iops": "1"}}, BAD),
    ({}, {"parameters": None}, BAD),
    ({"pathpattern": "x"}, {}, BAD),
    ({"policy": "remove unused=30"}, {}, BAD),
    ({"store": "s3://bucket"}, {}, BAD),
    ({"directory": "k8s/../other"}, {}, BAD),
    ({"directory": "k8s/" + "d" * 128}, {}, BAD),
    ({"mode": "rwx"}, {}, BAD),
    ({"uid": "-1"}, {}, BAD),
    ({"topology": "first"}, {}, BAD),
    *(({"pathPattern": pattern}, {}, BAD) for pattern in ("shared", "${pvc.name}", "../${pv.name}", ".csi/${pv.name}", "${x}")),
    *(
        ({"pathPattern": "${pvc.namespace}/${pvc.name}", names.CLAIM_NAME: name}, {}, BAD)
        for name in (None, "..", "a/b", ".csi", "n" * 256)
    ),
    ({"volume": "Vol_1"}, {}, BAD),
    ({"volume": "other"}, {}, Code.PERMISSION_DENIED),
    ({"directory": "elsewhere"}, {}, Code.PERMISSION_DENIED),
    ({"reclaim": "remove"}, {}, Code.PERMISSION_DENIED),
    (OWN_VOLUME | {"store": "file:///nowhere"}, {}, Code.PERMISSION_DENIED),
    ({"directory": "k8s/pvc-a"}, {}, Code.FAILED_PRECONDITION),
    ({"pathPattern": "pvc-a/${pv.name}"}, {}, Code.FAILED_PRECONDITION),
    (
        {"pathPattern": "${pvc.namespace}-${pvc.name}", names.CLAIM_NAMESPACE: "pvc", names.CLAIM_NAME: "a"},
        {},
        Code.FAILED_PRECONDITION,
    ),
    ({}, {"name": "pvc-a", "capacity_range": {"required_bytes": 2 * MIB}}, Code.ALREADY_EXISTS),
    ({}, {"name": "pvc-a", "capacity_range": {"limit_bytes": 4096}}, Code.ALREADY_EXISTS),
    ({}, {"name": "pvc-a", **source(SNAPSHOT)}, Code.ALREADY_EXISTS),
    ({"uid": "5"}, {"name": "pvc-a"}, Code.ALREADY_EXISTS),
    ({"pathPattern": "x-${pv.name}"}, {"name": "pvc-a"}, Code.ALREADY_EXISTS),
    ({}, {"volume_content_source": {}}, BAD),
    ({}, source("other/k8s:pvc-a"), BAD),
    ({}, source("vol/k8s:pvc-gone"), Code.NOT_FOUND),
    ({}, source("vol/k8s@snapshot-gone"), Code.NOT_FOUND),
    ({}, reading("vol/k8s@snapshot-gone"), Code.NOT_FOUND),
    ({}, {"name": "pvc-a", **reading(SNAPSHOT)}, Code.ALREADY_EXISTS),
    ({}, source("vol/k8s/gone@snapshot-a"), Code.NOT_FOUND),
    ({}, source("a-static-volume"), Code.NOT_FOUND),
    ({}, source("vol/elsewhere:pvc-a"), Code.PERMISSION_DENIED),
    ({}, {"volume_content_source": {"volume": {"volume_id": SNAPSHOT}}}, Code.NOT_FOUND),
    ({}, {"capacity_range": {"required_bytes": 4096}, **source(SNAPSHOT)}, Code.OUT_OF_RANGE),
    ({}, {"capacity_range": {"required_bytes": 4096}, **source(VOLUME)}, Code.OUT_OF_RANGE),
]

#: The valid fields of each other call, the field with its ID, and the code for an unknown ID.
CALLS: dict[str, tuple[dict[str, Any], str, Code]] = {
    "DeleteVolume": ({"volume_id": VOLUME}, "volume_id", Code.OK),
    "ControllerExpandVolume": (
        {"volume_id": VOLUME, "capacity_range": {"required_bytes": 2 * MIB}},
        "volume_id",
        Code.NOT_FOUND,
    ),
    "ValidateVolumeCapabilities": ({"volume_id": VOLUME, "volume_capabilities": [capability()]}, "volume_id", Code.NOT_FOUND),
    "CreateSnapshot": ({"source_volume_id": VOLUME, "name": "snapshot-b"}, "source_volume_id", Code.NOT_FOUND),
    "DeleteSnapshot": ({"snapshot_id": SNAPSHOT}, "snapshot_id", Code.OK),
    "GetSnapshot": ({"snapshot_id": SNAPSHOT}, "snapshot_id", Code.NOT_FOUND),
}
INVALID_CALLS: list[tuple[str, dict[str, Any], Code]] = [
    ("ControllerExpandVolume", {"capacity_range": {}}, BAD),
    ("ControllerExpandVolume", {"capacity_range": {"required_bytes": -5}}, BAD),
    ("ControllerExpandVolume", {"capacity_range": {"limit_bytes": 4096}}, Code.OUT_OF_RANGE),
    ("ControllerExpandVolume", {"capacity_range": {"required_bytes": 4096}}, Code.OK),
    ("ControllerExpandVolume", {"volume_capability": BLOCK}, BAD),
    ("ValidateVolumeCapabilities", {"volume_capabilities": [{}]}, BAD),
    ("CreateSnapshot", {"name": "n" * 129}, BAD),
    ("CreateSnapshot", {"parameters": {"unknown": "1"}}, BAD),
    ("CreateSnapshot", {"source_volume_id": "csi-pvc-a:pvc-a"}, BAD),
    ("CreateSnapshot", {"name": "snapshot-a", "source_volume_id": "vol/k8s:pvc-other"}, Code.ALREADY_EXISTS),
]


async def require_codes(scene: Scene, rows: list[tuple[str, dict[str, Any], Code]]) -> None:
    before = await scene.state()
    for method, fields, code in rows:
        printable = {key: value for key, value in fields.items() if key != "secrets"}
        assert await outcome(scene.call(method, **fields)) is code, (method, printable)
    assert await scene.state() == before


async def test_an_invalid_create_volume_returns_the_right_code_and_changes_nothing(scene: Scene) -> None:
    rows = [("CreateVolume", scene.creation("pvc-b", parameters) | fields, code) for parameters, fields, code in CREATIONS]
    await require_codes(scene, rows)


@pytest.mark.full
async def test_invalid_arguments_return_the_right_code_and_change_nothing(scene: Scene) -> None:
    rows = [(method, CALLS[method][0] | fields, code) for method, fields, code in INVALID_CALLS]
    for method, (valid, key, unknown) in CALLS.items():
        valid_id = valid[key]
        other_kind = valid_id.translate(str.maketrans(":@", "@:"))
        missing = (f"{valid_id}x", valid_id.replace("k8s", "k8s/gone"), valid_id.replace("k8s", "k8s/x/.."), other_kind)
        foreign = ("vol-0123abcd", "vol/k8s/pvc-a", "vol/k8s:", f"{valid_id}/..", f"{valid_id}\n", "\0", "é" * 3000)
        rows += [(method, valid | {field: None}, BAD) for field in valid]
        rows += [(method, valid | {key: text}, unknown) for text in (*missing, *foreign)]
        rows += [(method, valid | {key: valid_id.replace("k8s", "elsewhere")}, Code.PERMISSION_DENIED)]
    await require_codes(scene, rows)


@pytest.mark.full
async def test_an_invalid_secret_returns_the_right_code_and_changes_nothing(scene: Scene) -> None:
    await scene.site.grant("squashed", path=b"k8s", quotas=True, users=(7,), groups=(7,), squash=True)
    await scene.site.grant("weak", path=b"k8s")
    good = scene.secret()
    secrets = [
        (None, BAD),
        ({"servers": good["servers"]}, BAD),
        (good | {"servers": good["tls.key"]}, BAD),
        (good | {"tls.key": scene.secret("admin")["tls.key"]}, BAD),
        (good | {"ca.crt": "nonsense"}, BAD),
        (good | {"servers": "127.0.0.1:1"}, Code.UNAVAILABLE),
        (scene.secret("stranger"), Code.PERMISSION_DENIED),
        (scene.secret("squashed"), Code.PERMISSION_DENIED),
    ]
    calls = {method: valid for method, (valid, _, _) in CALLS.items()} | {"CreateVolume": scene.creation("pvc-b")}
    rows = [(method, valid | {"secrets": secret}, code) for method, valid in calls.items() for secret, code in secrets]
    rows += [
        (method, calls[method] | {"secrets": scene.secret("weak")}, Code.PERMISSION_DENIED)
        for method in ("CreateVolume", "ControllerExpandVolume", "CreateSnapshot")
    ]
    rows += [("CreateVolume", scene.creation("pvc-b", {"volume": "gone"}, secrets=scene.secret("admin")), BAD)]
    await require_codes(scene, rows)
    assert not keys_in_memory()


async def test_the_error_for_a_misspelled_volume_mentions_the_storage_class(scene: Scene) -> None:
    with pytest.raises(grpc.aio.AioRpcError, match=r"no grant for 'vlo/k8s'.*`volume` and `directory` in the StorageClass"):
        await scene.create("pvc-b", {"volume": "vlo"})


def keys_in_memory() -> list[str]:
    return [fd for fd in os.listdir("/proc/self/fd") if "tls.key" in os.path.realpath(f"/proc/self/fd/{fd}")]


class Step(NamedTuple):
    """A call that changes something, the call that prepares it, and the one that undoes it."""

    call: tuple[str, dict[str, Any]]
    before: tuple[str, dict[str, Any]] | None
    after: tuple[str, dict[str, Any]] | None


def steps(scene: Scene) -> dict[str, Step]:
    admin = {"secrets": scene.secret("admin")}
    create, delete = ("CreateVolume", scene.creation("pvc-b")), ("DeleteVolume", {"volume_id": "vol/k8s:pvc-b"})
    take_snapshot = ("CreateSnapshot", {"name": "snapshot-b", "source_volume_id": VOLUME})
    drop = ("DeleteSnapshot", {"snapshot_id": "vol/k8s@snapshot-b"})
    make = ("CreateVolume", scene.creation("pvc-b", OWN_VOLUME | {"store": f"file://{scene.store}"}, **admin))
    destroy = ("DeleteVolume", {"volume_id": "csi-pvc-b:pvc-b", **admin})
    expand = ("ControllerExpandVolume", {"volume_id": "vol/k8s:pvc-b", "capacity_range": {"required_bytes": 2 * MIB}})
    read = ("CreateVolume", scene.creation("pvc-b", **reading(SNAPSHOT)))
    return {
        "create": Step(create, None, delete),
        "restore": Step(("CreateVolume", scene.creation("pvc-b", **source(SNAPSHOT))), None, delete),
        "read": Step(read, None, delete),
        "delete a reader": Step(delete, read, None),
        "clone": Step(("CreateVolume", scene.creation("pvc-b", **source(VOLUME))), None, delete),
        "expand": Step(expand, create, delete),
        "delete": Step(delete, create, None),
        "snapshot": Step(take_snapshot, None, drop),
        "delete a snapshot": Step(drop, take_snapshot, None),
        "create a volume": Step(make, None, destroy),
        "delete a volume": Step(destroy, make, None),
    }


NAMES = ["create", "restore", "expand", "delete", "snapshot", "delete a snapshot", "create a volume", "delete a volume"]
CRASHES = [
    *((name, "repeated") for name in ("restore", "expand", "delete", "snapshot", "delete a snapshot", "delete a volume")),
    ("create", "undone"),
    *(pytest.param(name, "repeated", marks=pytest.mark.full) for name in ("create", "clone", "create a volume")),
    *(pytest.param("read", then, marks=pytest.mark.full) for then in ("repeated", "undone")),
    pytest.param("delete a reader", "repeated", marks=pytest.mark.full),
    *(pytest.param(name, "undone", marks=pytest.mark.full) for name in ("restore", "snapshot", "expand", "create a volume")),
]


async def send(scene: Scene, call: tuple[str, dict[str, Any]] | None) -> Any:
    return call and await scene.call(call[0], **call[1])


class Crashes:
    """Aborts an operation right after one of its changes.

    The exception is not a ClientError, so the operation does not clean up.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.changes_left = 0
        for name in ("_change", "limit", "remove"):
            monkeypatch.setattr(ControllerTree, name, self._after_coroutine(getattr(ControllerTree, name)))
        for owner, name in ((AdminClient, "create_volume"), (AdminClient, "destroy_volume"), (own_volumes, "purge_volume")):
            monkeypatch.setattr(owner, name, self._after_function(getattr(owner, name)))

    def _count(self, result: Any) -> Any:
        self.changes_left -= 1
        if self.changes_left == 0:
            raise RuntimeError("the controller crashes")
        return result

    def _after_function(self, real: Callable[..., Any]) -> Callable[..., Any]:
        return lambda *args, **kwargs: self._count(real(*args, **kwargs))

    def _after_coroutine(self, real: Callable[..., Any]) -> Callable[..., Any]:
        async def step(*args: Any, **kwargs: Any) -> Any:
            return self._count(await real(*args, **kwargs))

        return step


@pytest.mark.full
@pytest.mark.rotating(4)
@pytest.mark.parametrize(("name", "then"), CRASHES)
async def test_a_csi_call_can_be_repeated_or_undone_after_a_crash_at_any_step(
    scene: Scene, name: str, then: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    step, crashes, start = steps(scene)[name], Crashes(monkeypatch), await scene.state()
    await send(scene, step.before)
    answer, final_state = await send(scene, step.call), await scene.state()
    assert await send(scene, step.call) == answer
    await send(scene, step.after)
    for count in itertools.count(1):
        await send(scene, step.before)
        crashes.changes_left = count
        code = await outcome(send(scene, step.call))
        has_crashed = crashes.changes_left <= 0
        crashes.changes_left = 0
        assert code is (Code.INTERNAL if has_crashed else Code.OK)
        assert await scene.stat("k8s/pvc-b") is None or "k8s/pvc-b" in await scene.quotas(), "a directory without a quota"
        if then == "repeated":
            await send(scene, step.call)
            assert await scene.state() == final_state, count
        await send(scene, step.after)
        assert await scene.state() == start, count
        if not has_crashed:
            break
    assert count > 1


@pytest.mark.full
@pytest.mark.parametrize("name", NAMES)
async def test_a_cancelled_call_runs_to_completion_and_aborts_conflicting_calls(
    scene: Scene, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    step, start = steps(scene)[name], await scene.state()
    await send(scene, step.before)
    reached, gate, find = asyncio.Event(), asyncio.Event(), ControllerTree.find

    async def gated_find(tree: ControllerTree, path: str) -> int:
        reached.set()
        await gate.wait()
        return await find(tree, path)

    monkeypatch.setattr(ControllerTree, "find", gated_find)
    first = asyncio.create_task(send(scene, step.call))
    await until(reached.is_set)
    first.cancel()
    for other in filter(None, step):
        assert await outcome(send(scene, other)) is Code.ABORTED
    gate.set()

    async def has_ended() -> bool:
        code = await outcome(send(scene, step.after or step.call))
        assert code in (Code.OK, Code.ABORTED)
        return code is Code.OK

    await until(has_ended)
    assert await scene.state() == start


@pytest.mark.full
@pytest.mark.rotating(2)
@pytest.mark.parametrize("name", ["create", "restore", "expand", "delete", "snapshot", "delete a snapshot"])
async def test_several_controllers_may_run_the_same_call_at_once(scene: Scene, name: str) -> None:
    step, start = steps(scene)[name], await scene.state()
    method, fields = step.call
    request = getattr(csi, f"{method}Request")(secrets=scene.secret(), **fields)

    async def after(turns: int) -> Any:
        for _ in range(turns):
            await scene.stat("k8s")
        return await getattr(Controller(), method)(request, None)

    for lead in (0, 5):
        await send(scene, step.before)
        answers = await asyncio.gather(*(after(lead * number) for number in range(3)))
        assert answers == 3 * [await send(scene, step.call)]
        await send(scene, step.after)
        assert await scene.state() == start


@pytest.mark.full
async def test_deleting_the_last_read_only_claim_deletes_its_snapshot_despite_crashes(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    crashes, start, all_steps = Crashes(monkeypatch), await scene.state(), steps(scene)
    for count in itertools.count(1):
        await send(scene, all_steps["snapshot"].call)
        await scene.create("pvc-b", **reading("vol/k8s@snapshot-b"))
        await send(scene, all_steps["delete a snapshot"].call)
        crashes.changes_left = count
        code = await outcome(send(scene, all_steps["delete"].call))
        crashes.changes_left = 0
        await send(scene, all_steps["delete"].call)
        assert await scene.state() == start, count
        if code is Code.OK:
            break
    assert count > 5


@pytest.mark.full
async def test_a_read_only_claim_that_races_with_delete_snapshot_is_refused_cleanly(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory, first_names = ControllerTree.directory, ControllerTree.first_names
    arrived, has_listed, ended = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def add_late(tree: ControllerTree, parent: int, name: str, mode: int) -> int:
        if name.startswith("reader-"):
            arrived.set()
            await has_listed.wait()
        return await directory(tree, parent, name, mode)

    async def list_early(tree: ControllerTree, ino: int) -> set[bytes]:
        entries = await first_names(tree, ino)
        if not has_listed.is_set():
            has_listed.set()
            await ended.wait()
        return entries

    monkeypatch.setattr(ControllerTree, "directory", add_late)
    monkeypatch.setattr(ControllerTree, "first_names", list_early)
    reader = asyncio.create_task(outcome(scene.create("pvc-b", **reading(SNAPSHOT))))
    reader.add_done_callback(lambda _: ended.set())
    await until(arrived.is_set)
    await scene.call("DeleteSnapshot", snapshot_id=SNAPSHOT)
    assert await reader is Code.NOT_FOUND
    assert not [entry for entry in await scene.state() if "snapshot-a" in entry or "pvc-b" in entry]


@pytest.mark.full
async def test_only_one_of_several_claims_racing_for_a_path_gets_it(scene: Scene) -> None:
    pattern, start = {"pathPattern": "${pvc.namespace}/${pvc.name}"}, await scene.state()
    codes = await asyncio.gather(*(outcome(scene.create(f"pvc-{number}", pattern)) for number in range(6)))
    assert Counter(codes) == {Code.OK: 1, Code.FAILED_PRECONDITION: 5}
    winner = codes.index(Code.OK)
    for number in set(range(6)) - {winner}:
        await scene.call("DeleteVolume", volume_id=f"vol/k8s:pvc-{number}")
    created = {"k8s/team", "k8s/team/data", f"k8s/.csi/volumes/pvc-{winner}", f"quota k8s/team/data {MIB}"}
    assert await scene.state() == start | created


@pytest.mark.full
async def test_slow_claims_of_one_namespace_leave_workers_for_the_others(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    begun, gate = [], asyncio.Event()

    async def slow(secret: object, request: volumes.VolumeRequest) -> volumes.Created:
        if request.name != "modest":
            begun.append(request.name)
            await gate.wait()
        return volumes.Created(request.path, MIB)

    monkeypatch.setattr(volumes, "create", slow)
    greedy = [asyncio.create_task(outcome(scene.create(f"pvc-{number}"))) for number in range(ADMITTED_MAX + 2)]
    await until(lambda: sum(call.done() for call in greedy) == 2, "the refusal of the calls beyond the share")
    await scene.create("modest", {names.CLAIM_NAMESPACE: "other"})
    await scene.call("DeleteSnapshot", snapshot_id=SNAPSHOT)
    assert len(begun) == RUNNING_MAX
    gate.set()
    assert Counter(await asyncio.gather(*greedy)) == {Code.OK: ADMITTED_MAX, Code.ABORTED: 2}
    await scene.create("pvc-later")
