"""The controller service on its socket, and a KeelFS server with TLS, both in this process. Requests have the shape that the
standard sidecars give them."""

from __future__ import annotations

import contextlib
import stat
from collections.abc import AsyncIterator, Awaitable
from pathlib import Path
from typing import Any, Final

import grpc
from grpc import StatusCode as Code

from keelfs.admin.node.free_ports import free_port_pair
from keelfs.client.attr import Attr, AttrFields
from keelfs.csi import names
from keelfs.csi.controller.service import Controller
from keelfs.csi.serving import Mode, serving
from keelfs.protos import admin_pb2, csi_pb2_grpc
from keelfs.protos import csi_pb2 as csi
from keelfs.protos import meta_pb2 as pb
from keelfs.tls.contexts import TlsFiles
from tests.kit.servers.granted import Site, secured
from tests.kit.servers.stream_peer import Peer
from tests.kit.waiting import DEADLINE_S, until

MIB: Final = 1 << 20
CLASS: Final = {"volume": "vol", "directory": "k8s"}
OWN_VOLUME: Final = {"volume": None, "directory": None}


def capability(mode: Any = Mode.MULTI_NODE_MULTI_WRITER, **mount: Any) -> csi.VolumeCapability:
    return csi.VolumeCapability(mount=csi.VolumeCapability.MountVolume(**mount), access_mode=Mode(mode=mode))


def source(text: str) -> dict[str, Any]:
    """The field of CreateVolume for a snapshot's or a volume's ID."""
    return {"volume_content_source": {"snapshot": {"snapshot_id": text}} if "@" in text else {"volume": {"volume_id": text}}}


def reading(text: str) -> dict[str, Any]:
    """The fields of CreateVolume for a ReadOnlyMany claim with this source."""
    return source(text) | {"volume_capabilities": [capability(Mode.MULTI_NODE_READER_ONLY)]}


class Scene:
    """The volume `vol` has a trash. The client `csi` has a grant with quotas and snapshots for /k8s."""

    def __init__(self, site: Site, channel: grpc.aio.Channel, root: Peer, directory: Path) -> None:
        self.site = site
        self.channel = channel
        self.root = root
        self.store = directory / "store"

    def secret(self, name: str = "csi") -> dict[str, str]:
        self.site.client(name)
        files = TlsFiles.of(self.site.certs, name)
        paths = {"ca.crt": files.ca, "tls.crt": files.cert, "tls.key": files.key}
        return {"servers": self.site.admin.listen} | {key: _text(path) for key, path in paths.items()}

    async def call(self, method: str, **fields: Any) -> Any:
        """Call a method of the controller. Fields that are None are omitted."""
        request = getattr(csi, f"{method}Request")(**({"secrets": self.secret()} | fields))
        return await getattr(csi_pb2_grpc.ControllerStub(self.channel), method)(request, timeout=DEADLINE_S)

    def creation(self, name: str | None, overrides: dict[str, Any] | None = None, **fields: Any) -> dict[str, Any]:
        """Return the fields of a CreateVolume request. `overrides` changes the parameters of the StorageClass."""
        metadata = {names.CLAIM_NAME: "data", names.CLAIM_NAMESPACE: "team", names.PV_NAME: name}
        parameters = {key: value for key, value in (CLASS | metadata | (overrides or {})).items() if value is not None}
        defaults = {"capacity_range": {"required_bytes": MIB}, "volume_capabilities": [capability()]}
        return {"name": name, "parameters": parameters} | defaults | fields

    async def create(self, name: str, overrides: dict[str, Any] | None = None, **fields: Any) -> csi.Volume:
        volume: csi.Volume = (await self.call("CreateVolume", **self.creation(name, overrides, **fields))).volume
        return volume

    async def stat(self, path: str) -> AttrFields | None:
        response = await self.root.read(resolve=pb.ResolvePath(start=self.root.root, path=path.encode()))
        return None if response.errno else Attr(response.attr).fields

    async def ino(self, path: str) -> int:
        attr = await self.stat(path)
        assert attr is not None, path
        return attr.ino

    async def change(self, **op: Any) -> pb.Response:
        answer = await self.root.change(**op)
        assert not answer.errno, answer
        return answer

    async def place(self, path: str) -> dict[str, Any]:
        """Return the `parent` and `name` fields of a request for this path."""
        parent, _, name = path.rpartition("/")
        return {"parent": await self.ino(parent), "name": name.encode()}

    async def mkdir(self, path: str) -> None:
        await self.change(mkdir=pb.MkDir(**await self.place(path), mode=0o755))

    async def move(self, path: str, to: str) -> None:
        target = await self.place(to)
        await self.change(rename=pb.Rename(**await self.place(path), parent2=target["parent"], name2=target["name"]))

    async def fill(self, path: str, size: int) -> int:
        """Create a file and allocate `size` bytes for it. Returns the errno of the allocation."""
        await self.change(mknod=pb.MkNod(**await self.place(path), mode=stat.S_IFREG | 0o644))
        return (await self.root.change(fallocate=pb.Fallocate(ino=await self.ino(path), length=size))).errno

    async def paths(self, top: str = "") -> set[str]:
        paths = set()
        for entry in (await self.root.read(readdir=pb.ReadDir(ino=await self.ino(top), limit=1000))).entries:
            path = f"{top}/{entry.name.decode()}".lstrip("/")
            paths |= {path} | (await self.paths(path) if entry.type == stat.S_IFDIR >> 12 else set())
        return paths

    async def quotas(self) -> dict[str, int]:
        """Return the byte limit of each quota outside the trash, by path."""
        async with self.site.admin.admin_stub() as stub:
            quotas = [
                quota async for page in stub.ListQuotas(admin_pb2.ListQuotasRequest(volume="vol")) for quota in page.quotas
            ]
        return {quota.path[1:]: quota.limits.bytes for quota in quotas if quota.path.startswith("/k")}

    async def snapshots(self) -> set[str]:
        """Return the name and holds of each snapshot, including snapshots of removed directories."""
        requests = [pb.ListSnapshots(ino=self.root.root, displaced=b"/")]
        requests += [pb.ListSnapshots(ino=await self.ino(path)) for path in await self.quotas()]
        snapshots = [snapshot for request in requests for snapshot in (await self.root.read(list_snapshots=request)).snapshots]
        return {" ".join([snapshot.name.decode(), *snapshot.holds]) for snapshot in snapshots}

    async def state(self) -> set[str]:
        """Wait until the controller's sessions have closed, and return every resource that a call could leak."""
        leader = self.site.server.leader_state
        assert leader is not None
        await until(lambda: len(list(leader.sessions)) == 1, "the end of the controller's sessions")
        async with self.site.admin.admin_stub() as stub:
            volumes = {f"volume {volume.name}" for volume in (await stub.ListVolumes(admin_pb2.ListVolumesRequest())).volumes}
        objects = {f"object {path.relative_to(self.store)}" for path in self.store.rglob("*") if path.is_file()}
        quotas = {f"quota {path} {size}" for path, size in (await self.quotas()).items()}
        paths = await self.paths() - {"k8s/.csi", "k8s/.csi/volumes", "k8s/.csi/snapshots"}
        return paths | volumes | objects | quotas | await self.snapshots()


def _text(path: str) -> str:
    with open(path) as file:
        return file.read()


@contextlib.asynccontextmanager
async def scene_in(directory: Path) -> AsyncIterator[Scene]:
    path, service, port = directory / "csi.sock", Controller(), free_port_pair()
    async with (
        secured(directory, listen=f"127.0.0.1:{port}", admin=f"127.0.0.1:{port + 1}") as site,
        contextlib.AsyncExitStack() as stack,
        serving(path, lambda server: csi_pb2_grpc.add_ControllerServicer_to_server(service, server)),
        grpc.aio.insecure_channel(f"unix:{path}") as channel,
    ):
        stack.push_async_callback(service.close)
        await site.admin.make_volume(trash_days=1)
        scene = Scene(site, channel, await site.admin.peer(), directory)
        await scene.mkdir("k8s")
        await site.grant("csi", path=b"k8s", quotas=True, snapshots=True)
        yield scene


async def outcome(call: Awaitable[Any]) -> Code:
    try:
        await call
    except grpc.aio.AioRpcError as error:
        assert "PRIVATE KEY" not in (error.details() or "")  # noqa: PT017
        return error.code()
    return Code.OK
