"""The change of a call that has timed out or was cancelled is dropped, unless it is already on its way to the log."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from unittest.mock import Mock

import grpc
import pytest

from keelfs.metaserver.lease import table
from keelfs.metaserver.session import turns
from keelfs.metaserver.session.streams import Stream
from keelfs.protocol import wire
from keelfs.protos import admin_pb2
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.granted import Site
from tests.kit.servers.meta_calls import meta_calls
from tests.kit.servers.mirrored import sites
from tests.kit.servers.stream_peer import Harness, serving
from tests.kit.waiting import until
from tests.unit.metaserver.fake_cluster import cluster
from tests.unit.metaserver.leased_scene import mount, scene


def stream_of_calls(leader: Harness) -> Stream:
    [stream] = [session.stream for session in leader.server.leader_state.sessions if session.is_stateless]
    return stream


@asynccontextmanager
async def leader_and_entrance(home: Path, way: str) -> AsyncIterator[tuple[Harness, Harness]]:
    """Yield the leader, and the node through which calls reach it."""
    async with AsyncExitStack() as stack:
        if way == "mirror":
            yield await stack.enter_async_context(sites(home, "far"))
        elif way == "follower":
            nodes = await stack.enter_async_context(cluster(home))
            yield nodes["n1"], nodes["n2"]
        else:
            yield (await stack.enter_async_context(serving(home)),) * 2


@pytest.mark.parametrize("way", ["leader", "follower", pytest.param("mirror", marks=pytest.mark.full)])
async def test_calls_that_time_out_behind_a_claim_neither_block_others_nor_take_effect(
    short_lease: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    """Regression: they filled the session of their client, and were applied when the leaseholder was back or gone."""
    monkeypatch.setattr(turns, "LANE_BYTES_MAX", 200_000)
    async with leader_and_entrance(tmp_path, way) as (leader, entrance), meta_calls(entrance) as meta:
        holder = await mount(leader)
        await holder.mkdir(b"leased")
        await holder.close()
        leader.server.leader_state.leases.revoke_incomplete(holder.attached.session)  # its claim stays, as after a failover
        await meta.MkDir("first")
        stream, patient = stream_of_calls(leader), meta.MkDir("leased/wanted")
        await until(lambda: leader.server.leader_state.leases.claims.blocking_s(holder.attached.session))
        xattr = {"path": "leased", "name": "user.a", "value": bytes(60_000)}
        for _ in range(3):
            calls = [meta.SetXattr(**xattr), meta.batch({"set_xattr": xattr}, {"mk_dir": {"path": "leased/unwanted"}})]
            await until(lambda: stream.lane.held_bytes > 120_000 and stream.in_flight == 4)
            for call in calls:
                call.cancel()
            await until(lambda: stream.in_flight == 1)
        with pytest.raises(grpc.aio.AioRpcError, match="DEADLINE_EXCEEDED"):
            await meta.SetXattr(**xattr, request_id="1", timeout=0.3)
        await meta.MkDir("elsewhere")
        await until(lambda: stream.in_flight == 1 and stream.lane.held_bytes < 60_000)
        async with leader.admin_stub() as stub:
            await stub.EvictSession(admin_pb2.EvictSessionRequest(volume="vol", session=holder.attached.session))
        await patient
        assert await meta.names("leased") == ["wanted"]
        assert not (await meta.ListXattr("leased")).names
        await meta.SetXattr(**xattr, request_id="1")  # a dropped attempt has no outcome


async def test_a_withdrawal_does_not_start_the_other_waiting_requests_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: calls that timed out one after another took quadratic time."""
    async with serving(tmp_path) as leader, meta_calls(leader) as meta:
        holder, claims = await mount(leader, leases=False), leader.server.leader_state.leases.claims
        await meta.names()
        stream = stream_of_calls(leader)
        claims.unsettle(holder.attached.session, stream.volume, [holder.root])
        monkeypatch.setattr(claims, "wait", wait := Mock(wraps=claims.wait))
        calls = [meta.MkDir(str(number)) for number in range(8)]
        await until(lambda: wait.call_count == len(calls))
        while calls:
            calls.pop().cancel()
            await until(lambda: stream.in_flight == len(calls))
        assert wait.call_count == 8


async def test_a_change_that_is_cancelled_during_a_recall_is_dropped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table, "LEASE_S", 3600)
    async with scene(tmp_path) as leased, meta_calls(leased.harness) as meta:
        leased.holder.frozen = True
        call = meta.Rename("leased", new_path="other/moved")
        await leased.holder.until(lambda: leased.holder.recalled)
        call.cancel()
        await until(lambda: stream_of_calls(leased.harness).withdrawn)
        leased.holder.thaw()
        await meta.MkDir("leased/d")
        assert await meta.names("other") == []


async def test_a_cancelled_batch_drops_the_changes_that_wait_for_their_turn(tmp_path: Path) -> None:
    async with cluster(tmp_path) as nodes, meta_calls(nodes["n1"]) as meta:
        await meta.names()
        stream = stream_of_calls(nodes["n1"])
        stream.lane.share.allowance = stream.lane.share.allowance._replace(writes=2)
        nodes.log.quorum = False
        call = meta.batch(*[{"create": {"path": name, "request_id": name}} for name in "abcde"])
        await until(lambda: stream.in_flight == 2)
        call.cancel()
        await until(lambda: stream.withdrawn)
        nodes.log.heal()
        assert await meta.names() == ["a", "b"]
        assert await meta.errnos(*[{"create": {"path": name, "request_id": name}} for name in "abcde"]) == [0] * 5


async def test_a_mount_cannot_withdraw_requests(site: Site) -> None:
    peer = await site.admin.peer()
    await peer.send(pb.ClientFrame(withdrawn=[1]))
    assert "only a stateless session" in str(await peer.ending())


def test_the_list_of_withdrawn_requests_is_bounded() -> None:
    with pytest.raises(wire.FrameError, match="withdrawn"):
        wire.decode_frame(pb.ClientFrame(withdrawn=range(wire.WITHDRAWN_MAX + 1)).SerializeToString())
