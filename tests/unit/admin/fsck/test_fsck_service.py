"""A node with a damaged volume serves the other one, whatever clients and its own tasks do with the damage."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any

import pytest

from keelfs.admin.fsck.source import StoppedNode
from keelfs.base.exit_codes import FsckExitCode
from keelfs.core import quarantine, reads
from keelfs.protocol.client_stream import Disconnected
from keelfs.protos import admin_pb2, meta_pb2
from tests.kit.servers.checking import edit, fsck, silent
from tests.kit.servers.corruptions import ALL
from tests.kit.servers.fsck_scene import Scene
from tests.kit.servers.stream_peer import Harness, Peer, serving

ANSWER_S = 20
SEGMENT_BYTES = 4 << 20  # each opening of the log reads its whole last segment


def questions(scene: Scene) -> Iterator[dict[str, Any]]:
    for path, ino in scene.ino.items():
        if not path.startswith("other:"):
            yield {"getattr": meta_pb2.GetAttr(ino=ino)}
            yield {"open": meta_pb2.Open(ino=ino, want_slices=True)}
            yield {"readdir": meta_pb2.ReadDir(ino=ino, attrs=True)}
            yield {"listxattr": meta_pb2.ListXattr(ino=ino)}
            yield {"statfs": meta_pb2.StatFs(ino=ino)}
            above, _, name = path.rpartition("/")
            yield {"lookup": meta_pb2.Lookup(parent=scene.ino[above], name=name.encode() or b".")}


def changes(scene: Scene) -> Iterator[dict[str, Any]]:
    """Of every inode, then of every name, deepest first."""
    paths = sorted((path for path in scene.ino if path and not path.startswith("other:")), key=len, reverse=True)
    for path in paths:
        yield {"setattr": meta_pb2.SetAttr(ino=scene.ino[path], valid=2, uid=7)}
        yield {"create": meta_pb2.Create(parent=scene.ino[path], name=b"new", mode=0o600)}
        yield {"setxattr": meta_pb2.SetXattr(ino=scene.ino[path], name=b"user.x", value=b"y")}
    for path in paths:
        above, _, name = path.rpartition("/")
        yield {"unlink": meta_pb2.Unlink(parent=scene.ino[above], name=name.encode())}
        yield {"rmdir": meta_pb2.RmDir(parent=scene.ino[above], name=name.encode())}


async def attached(node: Harness) -> Peer | None:
    """A client of the damaged volume, if it can have one."""
    try:
        return await node.peer()
    except Disconnected:
        return None


async def use(scene: Scene) -> None:
    """Serve both volumes, and do everything with the damaged one."""
    async with serving(scene.data, volume=False, log_segment_bytes=SEGMENT_BYTES) as node:
        leader_state = node.server.leader_state
        assert leader_state is not None
        ended = asyncio.create_task(node.server.wait())
        before = leader_state.sessions.get(scene.session)
        if before is not None:
            await leader_state.sessions.close(before, expired=True)  # from now on orphans are reaped, and removed trees swept
        other = await node.peer(volume="other")
        peer = await attached(node)
        if peer is not None:
            for question in questions(scene):
                await asyncio.wait_for(peer.read(**question), ANSWER_S)
            for change in changes(scene):
                await asyncio.wait_for(peer.change(**change), ANSWER_S)
        async with node.admin_stub() as stub:
            status = await stub.Status(admin_pb2.StatusRequest())
            volumes = (await stub.ListVolumes(admin_pb2.ListVolumesRequest())).volumes
        assert "other" in {volume.name for volume in volumes}
        held = dict(quarantine.all_quarantines(node.server.store))
        assert len(status.quarantines) == len(held)
        assert 2 not in held
        assert not (await other.create(b"free")).errno
        assert not (await other.unlink(b"f")).errno
        assert not ended.done()


@pytest.mark.full
@pytest.mark.rotating(8)
@pytest.mark.parametrize("name", ALL)
def test_a_damaged_volume_is_no_harm_to_the_other(scene: Scene, name: str) -> None:
    edit(scene, ALL[name])
    asyncio.run(use(scene))
    with contextlib.closing(StoppedNode(scene.data)) as stopped:
        repaired = fsck(stopped, repair=True, execute=True, objects=False)
        assert repaired.exit_code in (FsckExitCode.OK, FsckExitCode.REPAIRED), repaired
        with stopped.view(silent) as view:
            assert not list(quarantine.all_quarantines(view.txn))
            assert reads.lookup(view.txn, scene.ino["other:"], b"free").nlink == 1
