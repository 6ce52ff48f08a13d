"""A node with a damaged volume keeps serving its other volume, even when clients and background tasks hit the damage."""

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

REPLY_TIMEOUT_S = 20
SEGMENT_BYTES = 4 << 20  # each opening of the log reads its whole last segment


def read_requests(scene: Scene) -> Iterator[dict[str, Any]]:
    for path, ino in scene.ino.items():
        if not path.startswith("other:"):
            yield {"getattr": meta_pb2.GetAttr(ino=ino)}
            yield {"open": meta_pb2.Open(ino=ino, want_slices=True)}
            yield {"readdir": meta_pb2.ReadDir(ino=ino, attrs=True)}
            yield {"listxattr": meta_pb2.ListXattr(ino=ino)}
            yield {"statfs": meta_pb2.StatFs(ino=ino)}
            parent, _, name = path.rpartition("/")
            yield {"lookup": meta_pb2.Lookup(parent=scene.ino[parent], name=name.encode() or b".")}


def changes(scene: Scene) -> Iterator[dict[str, Any]]:
    """Yield changes to every inode, and then the removal of every name, deepest first."""
    paths = sorted((path for path in scene.ino if path and not path.startswith("other:")), key=len, reverse=True)
    for path in paths:
        yield {"setattr": meta_pb2.SetAttr(ino=scene.ino[path], valid=2, uid=7)}
        yield {"create": meta_pb2.Create(parent=scene.ino[path], name=b"new", mode=0o600)}
        yield {"setxattr": meta_pb2.SetXattr(ino=scene.ino[path], name=b"user.x", value=b"y")}
    for path in paths:
        parent, _, name = path.rpartition("/")
        yield {"unlink": meta_pb2.Unlink(parent=scene.ino[parent], name=name.encode())}
        yield {"rmdir": meta_pb2.RmDir(parent=scene.ino[parent], name=name.encode())}


async def attached(node: Harness) -> Peer | None:
    """Connect a client to the damaged volume. Return None if the node refuses it."""
    try:
        return await node.peer()
    except Disconnected:
        return None


async def use(scene: Scene) -> None:
    """Send all reads and changes to the damaged volume, and check that the other volume still works."""
    async with serving(scene.data, volume=False, log_segment_bytes=SEGMENT_BYTES) as node:
        leader_state = node.server.leader_state
        assert leader_state is not None
        server_exit = asyncio.create_task(node.server.wait())
        old_session = leader_state.sessions.get(scene.session)
        if old_session is not None:
            # From now on, orphans are reaped and removed trees are swept.
            await leader_state.sessions.close(old_session, expired=True)
        other = await node.peer(volume="other")
        peer = await attached(node)
        if peer is not None:
            for request in read_requests(scene):
                await asyncio.wait_for(peer.read(**request), REPLY_TIMEOUT_S)
            for change in changes(scene):
                await asyncio.wait_for(peer.change(**change), REPLY_TIMEOUT_S)
        async with node.admin_stub() as stub:
            status = await stub.Status(admin_pb2.StatusRequest())
            volumes = (await stub.ListVolumes(admin_pb2.ListVolumesRequest())).volumes
        assert "other" in {volume.name for volume in volumes}
        quarantines = dict(quarantine.all_quarantines(node.server.store))
        assert len(status.quarantines) == len(quarantines)
        assert 2 not in quarantines
        assert not (await other.create(b"free")).errno
        assert not (await other.unlink(b"f")).errno
        assert not server_exit.done()


@pytest.mark.full
@pytest.mark.rotating(8)
@pytest.mark.parametrize("name", ALL)
def test_a_damaged_volume_does_not_affect_other_volumes(scene: Scene, name: str) -> None:
    edit(scene, ALL[name])
    asyncio.run(use(scene))
    with contextlib.closing(StoppedNode(scene.data)) as stopped:
        repaired = fsck(stopped, repair=True, execute=True, objects=False)
        assert repaired.exit_code in (FsckExitCode.OK, FsckExitCode.REPAIRED), repaired
        with stopped.view(silent) as view:
            assert not list(quarantine.all_quarantines(view.txn))
            assert reads.lookup(view.txn, scene.ino["other:"], b"free").nlink == 1
