"""What the tests' streams do."""

from __future__ import annotations

from typing import Any

from keelfs.protos import meta_pb2
from keelfs.protos.report_pb2 import MountReport
from tests.kit.servers.stream_peer import Peer, ino_of


async def report(peer: Peer, *, detach: bool = False, **fields: Any) -> None:
    """Return when the server has handled the report."""
    await peer.send(meta_pb2.ClientFrame(report=MountReport(**fields).SerializeToString(), detach=detach))
    await (peer.ending() if detach else peer.read(confirm=meta_pb2.Confirm()))


async def mkdir(peer: Peer, name: bytes, parent: int = 0) -> int:
    return ino_of(await peer.change(mkdir=meta_pb2.MkDir(parent=parent or peer.root, name=name, mode=0o755)))


async def write(peer: Peer, parent: int, size: int) -> None:
    """A file that takes so much space."""
    ino = ino_of(await peer.create(b"file", parent))
    assert not (await peer.change(fallocate=meta_pb2.Fallocate(ino=ino, length=size))).errno
