"""Helpers that send common requests on a test peer's stream."""

from __future__ import annotations

from typing import Any

from keelfs.protos import meta_pb2
from keelfs.protos.report_pb2 import MountReport
from tests.kit.servers.stream_peer import Peer, ino_of


async def report(peer: Peer, *, detach: bool = False, **fields: Any) -> None:
    """Send a mount report, and wait until the server has handled it."""
    await peer.send(meta_pb2.ClientFrame(report=MountReport(**fields).SerializeToString(), detach=detach))
    await (peer.ending() if detach else peer.read(confirm=meta_pb2.Confirm()))


async def mkdir(peer: Peer, name: bytes, parent: int = 0) -> int:
    return ino_of(await peer.change(mkdir=meta_pb2.MkDir(parent=parent or peer.root, name=name, mode=0o755)))


async def write(peer: Peer, parent: int, size: int) -> None:
    """Create "file" in `parent`, and allocate `size` bytes for it."""
    ino = ino_of(await peer.create(b"file", parent))
    assert not (await peer.change(fallocate=meta_pb2.Fallocate(ino=ino, length=size))).errno
