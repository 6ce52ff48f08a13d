"""Dumps, gc and state images have no time limit, and hold an old state no longer than they must."""

from __future__ import annotations

import grpc
import pytest
from stream_peer import ino_of, serving

from keelfs.core.snapshots import catalog
from keelfs.metaserver.admin import dumps
from keelfs.protos import admin_pb2
from tests.waiting import until


@pytest.mark.parametrize("is_full", [False, True])
async def test_a_dump_has_a_snapshot_while_it_runs_if_one_can_be_created(tmp_path, is_full: bool) -> None:
    async with serving(tmp_path) as harness, harness.admin_stub() as stub:
        peer = await harness.peer()
        ino_of(await peer.create(b"f"))
        server, volume = harness.server, peer.attached.volume_id
        if is_full:
            server.leader_state.writes.set_space_short("the disk is full")
            server.leader_state.writes.set_space_short = lambda reason: None
        assert [piece async for piece in stub.Dump(admin_pb2.DumpRequest(volume="vol"))]
        await until(lambda: not catalog.head(server.store, volume, catalog.ANYWHERE).total)
        assert bool(catalog.head(server.store, volume, catalog.ANYWHERE).version) != is_full


async def test_a_search_for_used_objects_ends_when_it_makes_no_progress(tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dumps, "STALL_S", 0.0)
    async with serving(tmp_path) as harness, harness.admin_stub() as stub:
        with pytest.raises(grpc.aio.AioRpcError, match="made no progress"):
            _ = [piece async for piece in stub.SlicesInUse(admin_pb2.SlicesInUseRequest())]
