"""Two tenants on one server, one of which is hostile."""

from __future__ import annotations

import time
from typing import Any

from keelfs.core import entry as ops
from keelfs.core.entry import SetAttrValid
from keelfs.core.footprint import CHANGE_BYTES, WINDOW_BYTES
from keelfs.core.model import Limits
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.recalls import target_of
from tests.kit.servers.granted import Site
from tests.kit.servers.samples import Sample, sample
from tests.kit.servers.stream_peer import Peer, ino_of
from tests.unit.metaserver.access.intruder import Intruder, intrude

MIB = 1 << 20
LEASES = {"leases": True, "acknowledges": True}

AS_USER: dict[str, Any] = {"users": (1000,), "groups": (100,), "squash": True}


class Scene:
    """A volume with two trees. The tenant eve has a grant for /home (`own`), but not for /homework (`other`)."""

    site: Site
    admin: Peer
    own: Sample
    other: Sample

    async def build(self, site: Site, trash_days: int = 1) -> Scene:
        await site.admin.make_volume(trash_days=trash_days)
        self.site, self.admin = site, await site.admin.peer()
        self.own, self.other = await sample(self.admin, b"home"), await sample(self.admin, b"homework")
        await site.grant("eve", path=b"home")
        return self

    def eve(self, **attach: Any) -> Any:
        return intrude(self.site, "eve", **{"subdir": b"home"} | attach)

    async def move(self, parent: int, name: bytes, parent2: int, name2: bytes) -> None:
        ino_of(await self.admin.change(rename=pb.Rename(parent=parent, name=name, parent2=parent2, name2=name2)))

    async def chmod(self, ino: int, mode: int) -> None:
        ino_of(await self.admin.change(setattr=pb.SetAttr(ino=ino, valid=SetAttrValid.MODE, mode=mode)))


class Street(Scene):
    """A scene with both tenants connected: `hostile` is eve's stream, and `bob` is the stream of the tenant of /homework."""

    hostile: Intruder
    bob: Intruder

    async def limit(self, ino: int, size: int) -> None:
        await self.site.apply(ops.SetQuota(self.admin.attached.volume_id, ops.QUOTA_DIRECTORY, ino, Limits(bytes=size)))

    async def assert_bob_can_write(self) -> None:
        ino_of(await journal(self.bob, pb.Fallocate(ino=self.other.file, length=WINDOW_BYTES - CHANGE_BYTES)))


async def lease(*holders: Intruder, ino: int = 0) -> None:
    for holder in holders:
        assert (await holder.ask(pb.AcquireLease(ino=ino or holder.attached.root, entries_max=9))).lease.ino


async def journal(holder: Intruder, message: Any, **fields: int) -> pb.Response:
    return await holder.ask(message, at_ns=time.time_ns(), **fields)


async def recalls(holder: Intruder) -> list[int]:
    await holder.ask(pb.Confirm())
    notes, holder.notes = holder.notes, []
    return [target_of(note.recall) for note in notes if note.HasField("recall")]
