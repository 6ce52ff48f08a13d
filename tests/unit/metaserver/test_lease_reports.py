"""What the Admin service reports about exclusive leases."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from keelfs.metaserver.lease.table import Lease, LeaseTable
from keelfs.protos import admin_pb2, meta_pb2, recalls
from tests.kit.servers.stream_peer import Harness, Peer, ino_of, serving

pytestmark = pytest.mark.asyncio(loop_scope="session")


class Holder(Peer):
    """A mount that answers a REPORT recall at once, but leaves it to the test to return recalled leases."""

    def frame(self, frame: meta_pb2.ServerFrame) -> None:
        super().frame(frame)
        if any(note.HasField("recall") and note.recall.scope == meta_pb2.Recall.REPORT for note in frame.notifications):
            assert self._stream is not None
            self._stream.write(meta_pb2.ClientFrame(reported=True).SerializeToString())

    def recalled(self) -> list[int]:
        return [target for note in self.notes if (target := recalls.target_of(note.recall))]


@asynccontextmanager
async def leasing(tmp_path: Path) -> AsyncIterator[tuple[Harness, Any, Holder]]:
    """A server, its Admin service, and a mount that gets leases."""
    async with serving(tmp_path) as harness, harness.admin_stub() as stub:
        leader_state = harness.server.leader_state
        assert leader_state is not None
        await leader_state.limit_survey.run_once()
        holder = Holder(harness.listen)
        try:
            yield harness, stub, await holder.attach(client="host:/mnt", acknowledges=True, leases=True)
        finally:
            await holder.close()


async def mkdir(peer: Peer, name: bytes) -> int:
    return ino_of(await peer.change(mkdir=meta_pb2.MkDir(parent=peer.root, name=name, mode=0o755)))


async def test_inode_info_names_the_holder_and_recalls_nothing(tmp_path: Path) -> None:
    async with leasing(tmp_path) as (_, stub, holder):
        await holder.create(b"free")
        await holder.create(b"f", parent=await mkdir(holder, b"d"))
        leased, free = ("host:/mnt", b"/d"), ("", b"")
        for path, expected in ((b"d", leased), (b"d/f", leased), (b"free", free), (b"", free)):
            info = await stub.InodeInfo(admin_pb2.InodeInfoRequest(volume="vol", path=path))
            assert (info.leased_to, info.leased_directory) == expected, path
        assert not holder.recalled()


async def test_status_counts_leases_and_names_the_slowest_holder(tmp_path: Path) -> None:
    async with leasing(tmp_path) as (harness, stub, holder):
        first = await mkdir(holder, b"d")
        await mkdir(holder, b"e")
        status = await stub.Status(admin_pb2.StatusRequest())
        assert (status.directories_leased, status.leases_recalled, status.slowest_recall_client) == (2, 0, "")
        other = await harness.peer()
        await other.send_requests(meta_pb2.Request(id=1, lookup=meta_pb2.Lookup(parent=other.root, name=b"d")))
        await holder.until(holder.recalled)
        await holder.send(meta_pb2.ClientFrame(returned=[first]))
        await other.until(lambda: "r1" in other.order)
        status = await stub.Status(admin_pb2.StatusRequest())
        assert (status.directories_leased, status.leases_recalled, status.slowest_recall_client) == (1, 1, "host:/mnt")


class Session:
    """The session of a disconnected mount."""

    stream = None

    def __init__(self, client: str) -> None:
        self.client = client


async def test_the_lease_table_records_the_slowest_recall() -> None:
    now_s = 0.0
    sessions: Any = {1: Session("fast"), 2: Session("slow")}
    leases = LeaseTable(None, sessions, lambda: now_s)  # type: ignore[arg-type]
    for session, took_s in ((1, 0.1), (2, 3.0), (1, 0.2)):
        leases.add(7, Lease(session, 1, (), is_sent=True))
        leases.wait([(session, 7)], lambda: None)
        now_s += took_s
        leases.returned(session, [7])
    assert leases.recalled == 3
    assert leases.slowest == (3.0, "slow")
