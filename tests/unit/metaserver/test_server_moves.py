"""How a leader treats a volume that a move pauses and then returns to it.

The target group is down, so the tests propose the pause themselves.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from keelfs.base.tasks import cancel_all
from keelfs.core import entry as ops
from keelfs.core import invariants, keys, reads
from keelfs.core.cluster import formats, moves
from keelfs.core.cluster.moves import Phase
from keelfs.core.ops.leave_volume import Leave
from keelfs.core.ops.receive_volume import Receive
from keelfs.metaserver.background.clones import Clones
from keelfs.metaserver.leader.leader_state import LeaderState
from keelfs.metaserver.replica import log_format
from keelfs.metaserver.replica.writes import VolumeFrozen
from keelfs.metaserver.serving import listed_files
from keelfs.metaserver.store.checkpointer import Checkpointer
from keelfs.protocol.client_stream import Disconnected
from keelfs.protos import admin_pb2, meta_pb2
from tests.kit.servers.stream_peer import Harness, Peer, ino_of, serving
from tests.kit.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


class Source:
    def __init__(self, site: Harness) -> None:
        self.site, self.txn = site, site.server.store
        self.volume = reads.volume_by_name(self.txn, "vol").id

    @property
    def leader(self) -> LeaderState:
        assert self.site.server.leader_state is not None
        return self.site.server.leader_state

    async def pause(self) -> None:
        async with self.site.admin_stub() as stub:
            await stub.MoveVolume(admin_pb2.MoveVolumeRequest(volume="vol", group=2))
        await until(lambda: self.leader.moving.departures[self.volume].trouble)
        step = ops.LeaveVolume(self.volume, Leave.PAUSE, attempt=moves.find(self.txn, self.volume).attempt)
        assert not (await self.leader.writes.call(step)).errno

    async def abort(self) -> None:
        async with self.site.admin_stub() as stub:
            await stub.AbortMove(admin_pb2.AbortMoveRequest(volume="vol"))
        await until(lambda: moves.find(self.txn, self.volume).phase is Phase.HERE)

    async def resume(self, peer: Peer, *open_inodes: int) -> Peer:
        resumed = await self.site.peer(session=peer.attached.session, secret=peer.attached.secret, open_inodes=open_inodes)
        resumed.seq = peer.seq
        await resumed.send(meta_pb2.ClientFrame())  # now the leader trusts its open files
        return resumed


@contextlib.asynccontextmanager
async def source_in(directory: Path) -> AsyncIterator[Source]:
    async with serving(directory) as site:
        await site.make_volume("other")
        async with site.admin_stub() as stub:
            await stub.SetGroup(admin_pb2.SetGroupRequest())
        yield Source(site)


async def test_a_paused_volume_makes_its_clients_retry_and_other_volumes_keep_working(tmp_path: Path) -> None:
    async with source_in(tmp_path) as source:
        peer, bystander = await source.site.peer(), await source.site.peer(volume="other")
        await source.pause()
        assert (await peer.ending())[:2] == (meta_pb2.End.UNAVAILABLE, "moving")
        with pytest.raises(Disconnected, match="moving"):
            await source.resume(peer)
        with pytest.raises(VolumeFrozen):  # regression: this once stopped the server in a background task
            await source.leader.writes.call(ops.Sweep(source.volume, 1, (), 0))
        async with source.site.admin_stub() as stub:
            with pytest.raises(grpc.aio.AioRpcError) as refused:
                await stub.SetVolume(admin_pb2.SetVolumeRequest(name="vol", settings_json="{}"))
        assert dict(tuple(refused.value.trailing_metadata() or ()))["keelfs-reason"] == "moving"
        assert not (await bystander.create(b"file")).errno
        await source.abort()
        assert not (await (await source.resume(peer)).create(b"file")).errno


async def test_a_group_refuses_a_volume_of_a_newer_format(tmp_path: Path) -> None:
    async with source_in(tmp_path) as source, source.site.admin_stub() as stub:
        request = admin_pb2.MoveStepRequest(group=1, format=formats.NEWEST + 1)
        log_format.encode_service_op(request.step, ops.ReceiveVolume(99, Receive.BEGIN, "arriving", 2))
        assert "cluster finalize" in (await stub.MoveStep(request)).detail
        assert not moves.find(source.txn, 99).is_under_way


async def test_an_unlinked_file_stays_until_all_mounts_are_back_and_none_has_it_open(tmp_path: Path) -> None:
    async with source_in(tmp_path) as source:
        peer, bystander = await source.site.peer(), await source.site.peer(volume="other")
        still_open, closed = [ino_of(await peer.create(name)) for name in (b"held", b"closed")]
        for name in (b"held", b"closed"):
            await peer.unlink(name)
        await source.pause()
        await source.abort()
        later = ino_of(await bystander.create(b"later"))
        await bystander.ask(
            [meta_pb2.Request(seq=2, unlink=meta_pb2.Unlink(parent=bystander.root, name=b"later"))], released=[later]
        )
        await until(lambda: source.txn.get(keys.inode(later)) is None, "the reaper's turn")
        assert list(reads.orphans(source.txn)) == [still_open, closed]
        await source.resume(peer, still_open)
        await until(lambda: list(reads.orphans(source.txn)) == [still_open])


async def test_a_resume_that_races_with_the_pause_of_a_move_does_not_lose_its_session(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with source_in(tmp_path) as source:
        peer, accepted, waiting, gate = (
            await source.site.peer(),
            listed_files.valid_open_inodes,
            asyncio.Event(),
            asyncio.Event(),
        )

        async def slowly(*arguments: Any) -> set[int]:
            waiting.set()
            await gate.wait()
            return await accepted(*arguments)

        monkeypatch.setattr(listed_files, "valid_open_inodes", slowly)
        resuming = asyncio.create_task(source.resume(peer))
        await waiting.wait()
        await source.pause()
        gate.set()
        with pytest.raises(Disconnected, match="moving"):
            await resuming


async def test_a_clone_interrupted_by_the_pause_of_a_move_can_be_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with source_in(tmp_path) as source:
        peer = await source.site.peer()
        top = ino_of(await peer.change(mkdir=meta_pb2.MkDir(parent=peer.root, name=b"top", mode=0o755)))
        await peer.create(b"file", top)
        clone = meta_pb2.Clone(ino=top, parent=peer.root, name=b"copy", cred=meta_pb2.Cred())
        with monkeypatch.context() as patch:
            patch.setattr(Clones, "_place", lambda *_: asyncio.Event().wait())
            cloning = asyncio.create_task(peer.change(seq=peer.seq + 1, clone=clone))
            await until(lambda: any(source.txn.scan(keys.CLONE)) or cloning.done(), "the partial copy")
            await source.pause()
            with pytest.raises(Disconnected, match="moving"):
                await cloning
        await source.abort()
        peer = await source.resume(peer)
        assert ino_of(await peer.lookup(b"file", ino_of(await peer.change(clone=clone))))
        assert invariants.check(source.txn) == []


async def test_an_operation_submitted_right_after_the_pause_of_a_move_has_no_effect(tmp_path: Path) -> None:
    """Invariant V2. Regression: both are submitted in one loop iteration, and used to share a log entry."""
    async with source_in(tmp_path) as source:
        async with source.site.admin_stub() as stub:
            await stub.MoveVolume(admin_pb2.MoveVolumeRequest(volume="vol", group=2))
        await until(lambda: source.leader.moving.departures[source.volume].trouble)
        pause = ops.LeaveVolume(source.volume, Leave.PAUSE, attempt=moves.find(source.txn, source.volume).attempt)
        late = ops.OpenSession(source.volume, reads.volume(source.txn, source.volume).root, bytes(16), "late", "")
        paused, opened = await asyncio.gather(*map(source.leader.writes.call, (pause, late)), return_exceptions=True)
        assert (paused, type(opened)) == (ops.Result(first=1), VolumeFrozen)


async def test_the_source_of_a_move_deletes_keys_no_faster_than_it_can_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the deletions of a large volume fill the memory, and the group delays its other volumes."""
    waiting, written = set[object](), asyncio.Event()

    async def slow_disk(*_: object) -> None:
        waiting.add(asyncio.current_task())
        await written.wait()

    monkeypatch.setattr(Checkpointer, "wait_for_capacity", slow_disk)
    async with source_in(tmp_path) as source:
        root = keys.inode(reads.volume(source.txn, source.volume).root)
        await source.pause()
        for step in (Leave.COMMIT, Leave.ACTIVATED):
            op = ops.LeaveVolume(source.volume, step, attempt=moves.find(source.txn, source.volume).attempt)
            assert not (await source.leader.writes.call(op)).errno
        # Run the departure in a second task, because its own task is still waiting for the target group.
        leaving = asyncio.create_task(source.leader.moving.departures[source.volume].run())
        try:
            await until(lambda: leaving in waiting or source.txn.get(root) is None)
            assert source.txn.get(root) is not None
            written.set()
            await until(lambda: source.txn.get(root) is None)
        finally:
            written.set()
            await cancel_all([leaving])
