"""The tokens of one identity get fair shares of its limits, and the memory of connections is bounded."""

from __future__ import annotations

import asyncio
import contextlib
import errno
from functools import partial

import pytest
from hpack import Encoder

from keelfs.metaserver.limits.owners import TokenOwner, excess
from keelfs.metaserver.port import admin_port
from keelfs.metaserver.port.request_heads import PREFACE, SETTINGS
from keelfs.metaserver.session import budgets, open_files, turns
from keelfs.metaserver.session.endings import OVERFULL
from keelfs.metaserver.session.outbox import Outbox
from keelfs.metaserver.session.turns import ALONE, SHARED, Lane, Share
from keelfs.protocol import wire
from keelfs.protocol.client_stream import Disconnected
from keelfs.protos import meta_pb2 as pb
from keelfs.tls.contexts import TlsFiles, contexts_of
from tests.kit.servers.granted import Site
from tests.kit.servers.stream_peer import ino_of
from tests.kit.waiting import until
from tests.unit.metaserver.access.token_site import live_session, mount_claim, site, survey

__all__ = ["site"]  # a fixture


async def attach_until_refused(site: Site, path: str, labels: list[str]) -> int:
    """Open a session for each label until the session limit refuses one, and return how many were opened."""
    for count, label in enumerate(labels):
        try:
            await mount_claim(site, path, label)
        except Disconnected as refused:
            if refused.end.reason != "too-many-sessions":
                raise
            return count
    return len(labels)


@pytest.mark.full
async def test_no_token_or_directory_can_use_all_sessions_of_an_identity(site: Site) -> None:
    assert await attach_until_refused(site, "a", ["node"] * 16) == 12
    assert await attach_until_refused(site, "a", [f"n{number}" for number in range(16)]) == 2
    assert await attach_until_refused(site, "b", ["node"]) == 1
    assert await attach_until_refused(site, "", ["x", "y"]) == 1, "many tokens do not raise the identity's limit"


async def test_server_time_is_split_evenly_by_directory_and_then_by_token() -> None:
    turn_order: list[TokenOwner] = []
    share = Share(lambda: len(turn_order) * 2 * SHARED.turn_s, SHARED)
    greedy, sibling, other = TokenOwner(b"a", "1"), TokenOwner(b"a", "2"), TokenOwner(b"b", "1")
    for owner in [greedy] * 50 + [sibling, other]:
        lane = Lane(share, Outbox(), 1, pytest.fail, owner)
        for _ in range(10):
            lane.enqueue(partial(turn_order.append, owner))
    await until(lambda: not share.has_work, "all work")
    assert [turn_order[:20].count(token_owner) for token_owner in (greedy, sibling, other)] == [5, 5, 10]


async def test_a_token_with_a_pending_lease_recall_does_not_starve_other_tokens() -> None:
    turn_order: list[Lane] = []
    share = Share(lambda: len(turn_order) * 2 * SHARED.turn_s, SHARED)
    lanes = [Lane(share, Outbox(), 1, pytest.fail, TokenOwner(place, "node")) for place in (b"a", b"b")]
    lanes[0].stream.recalls = 1
    for lane in lanes * 10:
        lane.enqueue(partial(turn_order.append, lane))
    await until(lambda: not share.has_work, "all work")
    assert turn_order[:10].count(lanes[1]) == 5


async def test_tokens_for_two_directories_are_throttled_like_competing_tenants(site: Site) -> None:
    state = site.server.leader_state
    state.tables.budgets._places.clear()  # the administrator has left
    share = live_session(site, await mount_claim(site, "a")).stream.lane.share
    await mount_claim(site, "a", "other")
    assert share.allowance == ALONE
    await mount_claim(site, "b")
    assert share.allowance == SHARED


def test_only_tokens_above_their_fair_share_are_reported_as_over_the_limit() -> None:
    sizes = [(TokenOwner(b"a", str(number)), 10) for number in range(9)] + [
        (TokenOwner(b"b", "0"), 40),
        (TokenOwner(b"c", "0"), 5),
    ]
    assert not list(excess(sizes, int, 136))
    assert list(excess(sizes, int, 90)) == [([10], 5.0)] * 9


@pytest.mark.full
async def test_open_files_id_allocations_and_clones_are_limited_per_token(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(budgets, "OPEN_MAX", 8)
    monkeypatch.setattr(open_files, "RESTRICTED_MAX", 1)
    monkeypatch.setattr("keelfs.metaserver.session.streams.NUMBERS_PER_S", wire.ALLOCATION_MAX // 32)
    greedy, modest = await mount_claim(site, "a"), await mount_claim(site, "b")
    for number, peer in enumerate([greedy] * 8 + [modest] * 2):
        ino_of(await peer.create(b"%d" % number))
    await survey(site)
    assert [(await peer.create(b"more")).errno for peer in (greedy, modest)] == [errno.ENFILE, 0]
    allocation = pb.AllocateIds(kind=2, count=wire.ALLOCATION_MAX)
    assert [(await client.change(allocate_ids=allocation)).errno for client in (greedy, greedy, modest)] == [0, errno.EAGAIN, 0]
    identity, *_, token = live_session(site, greedy).stream.budget.levels
    assert token.clones._value < identity.clones._value


@pytest.mark.full
async def test_partial_frames_count_toward_the_memory_limit_of_a_token_immediately(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(turns, "MEMORY_MAX", 4 << 20)
    modest, greedy = await mount_claim(site, "b"), [await mount_claim(site, "a") for _ in range(8)]
    lanes = [live_session(site, client).stream.lane for client in (modest, *greedy)]
    share = lanes[0].share
    for peer, lane in zip((modest, *greedy), lanes, strict=True):
        peer._stream._transport.write((8 << 20).to_bytes(4, "big") + bytes(500_000))
        await until(lambda lane=lane: lane.memory_bytes > 990_000 or lane.stream.ending, "the bytes")
        assert share.memory_bytes <= turns.MEMORY_MAX
    assert lanes[0].stream.ending is None
    assert sum(lane.stream.ending is OVERFULL for lane in lanes) >= 5
    await site.client("team").close_peers()
    await until(lambda: not share.memory_bytes and not share.large_lanes, "the end of the connections")


async def test_unsent_replies_and_queued_requests_count_toward_the_memory_limit(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(turns, "MEMORY_MAX", 2 << 20)
    peer = await mount_claim(site, "a")
    stream, attribute = live_session(site, peer).stream, {"ino": ino_of(await peer.create(b"f")), "name": b"user.a"}
    assert not (await peer.change(setxattr=pb.SetXattr(value=bytes(30_000), **attribute))).errno
    peer._stream._transport.pause_reading()
    await peer.send_requests(*[pb.Request(getxattr=pb.GetXattr(**attribute))] * 4000)
    await until(lambda: stream.ending is OVERFULL, "the end of the stream")
    assert (stream.lane.share.memory_bytes, stream.lane.share.held_bytes) == (0, 0)


async def test_unfinished_calls_of_the_admin_port_are_bounded(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin_port, "UNFINISHED_BYTES_MAX", 1 << 20)
    site.client("team")
    host, _, port = site.admin.admin.rpartition(":")
    tls = contexts_of(TlsFiles.of(site.certs, "team")).client()
    reader, writer = await asyncio.open_connection(host, int(port), ssl=tls)
    encoder, path = Encoder(), "/keelfs.admin.v1.Admin/Summary"
    head = {":method": "POST", ":scheme": "https", ":path": path, ":authority": "x", "te": "trailers"}
    writer.write(PREFACE + SETTINGS)
    for number in range(1, 40, 2):
        block = encoder.encode(head | {"content-type": "application/grpc"})
        writer.write(len(block).to_bytes(3, "big") + b"\1\4" + number.to_bytes(4, "big") + block)
    with contextlib.suppress(OSError), contextlib.closing(writer):
        await until(lambda: reader.exception() or reader._eof, "the end of the connection")
    await until(lambda: not site.server.ports._grpc._unfinished, "nothing is counted any more")
