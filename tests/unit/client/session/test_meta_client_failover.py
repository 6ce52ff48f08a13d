"""The metadata client with several nodes: the order in which it tries them, and sessions that survive changes of leader.

The nodes are fakes with one state (fake_meta_service.State), so a change that was applied twice would show.
"""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial

import pytest

from keelfs.base.errors import ClientError, FsError
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.session.redial import (
    AFTER_LOSS,
    LOST_TICKS,
    PING_TICKS,
    STALL_TICKS,
    TICK_S,
    DialRound,
    Endpoints,
    LivenessAction,
    Pulse,
)
from keelfs.client.session.timeouts import Timeouts
from keelfs.client.volume_url import Address, VolumeUrl, parse_address
from keelfs.protos import meta_pb2 as pb
from tests.kit.client.manual_threads import ManualClock
from tests.kit.waiting import DEADLINE_S, until
from tests.unit.client.fake_meta_service import FakeMeta, State, Stream, attr, mkdir, silent

QUICK = Timeouts(attach_s=5.0, election_s=0.0, close_s=0.5, stagger_s=0.1)
A, B, C, D = (Address(name) for name in "abcd")


@pytest.fixture
async def nodes() -> AsyncIterator[list[FakeMeta]]:
    """Three fake nodes. The first is the leader, and the others do not know which node leads."""
    state = State()
    nodes = [FakeMeta(state) for _ in range(3)]
    for node in nodes:
        await node.start()
        node.follow()
    nodes[0].lead()
    yield nodes
    for node in nodes:
        await node.stop()


@pytest.fixture
def black_hole() -> Iterator[Address]:
    """An address that may accept connections, but never replies."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as listening:
        yield Address("127.0.0.1", listening.getsockname()[1])


def url_of(*nodes: FakeMeta | Address) -> VolumeUrl:
    return VolumeUrl(tuple(n if isinstance(n, Address) else parse_address(n.address) for n in nodes), "data")


@asynccontextmanager
async def connected(*nodes: FakeMeta | Address, timeouts: Timeouts = QUICK) -> AsyncIterator[MetaClient]:
    client = await MetaClient.connect(url_of(*nodes), "test", rng=random.Random(1), timeouts=timeouts)
    try:
        yield client
    finally:
        await client.close()


def move_leadership(nodes: list[FakeMeta], old: int, new: int, *, hint: bool) -> None:
    """Make node `new` the leader. Node `old` becomes a follower and closes its streams, as a deposed leader does."""
    leader = nodes[new].address if hint else ""
    nodes[new].lead()
    nodes[old].follow(leader)
    for stream in nodes[old].streams:
        stream.end(pb.End.UNAVAILABLE, "not-leader", leader)


# --- connecting ---


async def test_connect_follows_the_leader_hint_of_a_follower(nodes: list[FakeMeta]) -> None:
    nodes[2].follow(nodes[0].address)
    async with connected(nodes[2], nodes[1]) as client:  # the URL does not even name the leader
        await client.change(mkdir())
    assert (len(nodes[2].attaches), len(nodes[1].attaches), len(nodes[0].attaches)) == (1, 0, 1)


async def test_connect_tries_all_nodes_without_a_leader_hint(nodes: list[FakeMeta]) -> None:
    async with connected(nodes[1], nodes[2], nodes[0]) as client:
        await client.change(mkdir())
    assert [len(node.attaches) for node in nodes] == [1, 1, 1]


async def test_connect_waits_for_the_first_election(nodes: list[FakeMeta]) -> None:
    """Regression: a mount that started together with its cluster failed to connect."""
    nodes[0].follow()
    connecting = asyncio.ensure_future(MetaClient.connect(url_of(*nodes), "test", timeouts=replace(QUICK, election_s=30.0)))
    await until(lambda: all(len(node.attaches) >= 2 for node in nodes))
    assert not connecting.done()
    nodes[2].lead()
    client = await connecting
    await client.change(mkdir())
    await client.close()


async def test_an_election_that_never_ends_is_reported(nodes: list[FakeMeta]) -> None:
    nodes[0].follow()
    with pytest.raises(ClientError, match="not-leader") as refused:
        await MetaClient.connect(url_of(*nodes), "test", timeouts=replace(QUICK, election_s=0.2))
    assert refused.value.exit_code == 11
    assert all(len(node.attaches) >= 2 for node in nodes)


async def test_a_verdict_is_reported_without_the_redirects_that_led_to_it(nodes: list[FakeMeta]) -> None:
    """Kubernetes' events are short, and the redirects would push the reason out of them."""
    nodes[0].follow(nodes[1].address)
    nodes[1].follow(nodes[2].address)
    nodes[2].refuse_attach = lambda attach: (pb.End.NOT_FOUND, "no-volume")
    with pytest.raises(ClientError, match="no-volume") as refused:
        await MetaClient.connect(url_of(nodes[0]), "test", timeouts=QUICK)
    assert [len(node.attaches) for node in nodes] == [1, 1, 1]
    assert "not-leader" not in str(refused.value)


async def test_connect_gives_up_on_circular_leader_hints(nodes: list[FakeMeta]) -> None:
    nodes[0].follow(nodes[1].address)
    nodes[1].follow(nodes[2].address)
    nodes[2].follow(nodes[0].address)
    with pytest.raises(ClientError, match="not-leader") as refused:
        await asyncio.wait_for(MetaClient.connect(url_of(*nodes), "test", timeouts=QUICK), 60)
    assert refused.value.exit_code == 11
    assert all(1 <= len(node.attaches) <= 2 for node in nodes)


async def test_connect_gives_up_on_an_endless_series_of_leader_hints(nodes: list[FakeMeta]) -> None:
    """A node that invents leaders costs a bounded number of attempts."""
    false_hints = (f"127.0.0.1:{port}" for port in range(1, 1000))
    nodes[0].refuse_attach = lambda attach: (pb.End.UNAVAILABLE, "not-leader", next(false_hints))  # type: ignore[return-value]
    with pytest.raises(ClientError, match="Is the server running"):
        await asyncio.wait_for(MetaClient.connect(url_of(nodes[0]), "test", timeouts=QUICK), 60)
    assert [attach.detour for attach in nodes[0].attaches] == [False, True]
    assert next(false_hints) == "127.0.0.1:3"


@pytest.mark.parametrize("hint", ["not an address", "host:99999", "x" * 5000, "\n", "192.0.2.1:7420"])
async def test_an_unusable_leader_hint_is_ignored(nodes: list[FakeMeta], hint: str) -> None:
    """The last hint is a remote address, which must not be contacted without TLS."""
    nodes[1].follow(hint)
    async with connected(nodes[1], nodes[0]) as client:
        await client.change(mkdir())


async def test_an_address_that_never_answers_does_not_block_the_others(nodes: list[FakeMeta], black_hole: Address) -> None:
    long_timeouts = replace(QUICK, attach_s=3600)  # so the first attempt is still open when another one succeeds
    async with asyncio.timeout(DEADLINE_S), connected(black_hole, nodes[1], nodes[0], timeouts=long_timeouts) as client:
        await client.change(mkdir())


async def test_a_definitive_refusal_stops_the_search_for_a_leader(nodes: list[FakeMeta]) -> None:
    nodes[0].refuse_attach = lambda attach: (pb.End.NOT_FOUND, "no-volume")
    with pytest.raises(ClientError, match="no-volume") as refused:
        await MetaClient.connect(url_of(nodes[0], nodes[1]), "test", timeouts=QUICK)
    assert refused.value.exit_code == 10
    assert not nodes[1].attaches


async def test_plain_text_to_another_machine_is_refused() -> None:
    with pytest.raises(ClientError, match=r"only loopback addresses.*--tls-ca") as refused:
        await MetaClient.connect(VolumeUrl.parse("keel://192.0.2.1/v"), "test", timeouts=QUICK)
    assert "Check the credentials" not in str(refused.value), "none were given"
    assert refused.value.exit_code == 12


# --- the leader changes ---


@pytest.mark.parametrize("hint", [True, False])
async def test_a_session_moves_to_the_new_leader_and_resends_unanswered_changes(nodes: list[FakeMeta], hint: bool) -> None:
    async with connected(*nodes) as client:
        resets: list[str] = []
        client.events.reset.subscribe(resets.append)
        await client.change(mkdir(b"before"))
        client.hold(77)

        def apply_without_answer(stream: Stream, request: pb.Request) -> None:
            nodes[0].apply(stream, request)

        nodes[0].answer = apply_without_answer
        futures = [client.change(mkdir(b"%d" % n)) for n in range(4)]
        await until(lambda: len(nodes[0].live.requests) == 5)
        move_leadership(nodes, 0, 2, hint=hint)
        await asyncio.gather(*futures)
        assert resets == ["lost", "reconnected"]
        attach = nodes[2].live.attach
        assert (attach.session, attach.secret, list(attach.open_inodes)) == (1, b"secret-1", [77])
        assert [(r.seq, r.mkdir.name) for r in nodes[2].live.requests] == [(2, b"0"), (3, b"1"), (4, b"2"), (5, b"3")]
        assert [name for _, _, name in nodes[0].applied] == [b"before", b"0", b"1", b"2", b"3"]
        if hint:
            assert not nodes[1].attaches


async def test_changes_resume_when_a_new_leader_replaces_a_dead_one(nodes: list[FakeMeta]) -> None:
    async with connected(*nodes) as client:
        await client.change(mkdir(b"a"))
        await nodes[0].stop()
        future = client.change(mkdir(b"b"))
        await until(lambda: len(nodes[1].attaches) >= 3, "several searches without a leader")
        refused = len(nodes[1].attaches)
        nodes[1].lead()
        await future
        assert len(nodes[1].attaches) == refused + 1
        assert [name for _, _, name in nodes[1].applied] == [b"a", b"b"]


async def test_many_changes_of_leader_under_load_apply_every_change_once(nodes: list[FakeMeta]) -> None:
    rng = random.Random(7)
    print("seed 7")
    leader, moves = 0, 0

    def disturb(node: FakeMeta, stream: Stream, request: pb.Request) -> pb.Response | None:
        """Apply the request. After every 40th change, move the leadership before the next frame is processed."""
        nonlocal leader, moves
        response = node.apply(stream, request)
        if len(node.applied) >= 40 * (moves + 1):
            moves += 1
            old, leader = leader, rng.choice([n for n in range(3) if n != leader])
            asyncio.get_running_loop().call_soon(partial(move_leadership, nodes, old, leader, hint=rng.random() < 0.5))
        return response

    for node in nodes:
        node.answer = partial(disturb, node)
    async with connected(*nodes) as client:
        for node in nodes:
            node.addresses = [other.address for other in nodes]

        async def work(worker: int) -> None:
            for n in range(60):
                await client.change(mkdir(b"%d-%d" % (worker, n)))

        await asyncio.gather(*(work(n) for n in range(8)))
        names = [name for _, _, name in nodes[0].applied]
        assert len(names) == len(set(names)) == 480
        assert moves == 12
        assert client.connector.reconnects >= 11  # the last one may come after the last change
        assert client.session_id == 1


async def test_a_client_fails_over_to_advertised_nodes_that_are_not_in_its_url(nodes: list[FakeMeta]) -> None:
    nodes[0].addresses = [node.address for node in nodes]
    async with connected(nodes[0]) as client:
        await client.change(mkdir(b"a"))
        await nodes[0].stop()
        nodes[1].lead()
        await client.change(mkdir(b"b"))
        assert len(nodes[1].streams) == 1


async def test_a_connected_client_learns_of_new_cluster_members(nodes: list[FakeMeta]) -> None:
    async with connected(nodes[0]) as client:
        members = pb.Members(addresses=[nodes[0].address, nodes[2].address, "192.0.2.7:7420", "nonsense:"])
        nodes[0].live.send(notifications=[pb.Notification(members=members)])
        nodes[2].lead()
        await client.read(pb.Request(getattr=pb.GetAttr(ino=3)))
        await nodes[0].stop()
        assert (await client.read(pb.Request(getattr=pb.GetAttr(ino=4)))).attr == attr(4)
        assert len(nodes[2].streams) == 1


async def test_a_node_with_another_protocol_does_not_end_a_session(nodes: list[FakeMeta]) -> None:
    """An unrelated server has taken over one of the three addresses. The session continues at the other nodes."""

    async def babble(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"SSH-2.0-OpenSSH_9.2\r\n")
        await reader.read(1)
        writer.close()

    async with connected(*nodes) as client:
        client.hold(5)
        await client.change(mkdir(b"a"))
        port = nodes[0].port
        await nodes[0].stop()
        stranger = await asyncio.start_server(babble, "127.0.0.1", port)
        future = client.change(mkdir(b"b"))
        await asyncio.sleep(0)
        nodes[1].lead()
        await future
        assert client.session.held() == {5: 1}
        assert client.session_id == 1
        stranger.close()


# --- a leader that is frozen ---


async def test_a_client_switches_from_a_frozen_leader_to_the_new_one(
    nodes: list[FakeMeta], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("keelfs.client.session.redial.LOST_TICKS", 10**6)  # silence alone never ends the connection
    async with connected(*nodes) as client:
        resets: list[str] = []
        client.events.reset.subscribe(resets.append)
        await client.change(mkdir(b"a"))
        nodes[0].frozen = True
        nodes[1].lead()
        await asyncio.wait_for(client.change(mkdir(b"b")), DEADLINE_S)
        assert resets == ["lost", "reconnected"]
        await until(lambda: nodes[0].live.broken)  # so that none of the client's requests stay queued there
        nodes[0].wake()
        await client.change(mkdir(b"c"))
        assert [name for _, _, name in nodes[1].applied] == [b"a", b"b", b"c"]


async def test_a_client_stays_with_a_slow_leader(nodes: list[FakeMeta]) -> None:
    for follower in nodes[1:]:
        follower.follow(nodes[0].address)
    async with connected(*nodes) as client:
        await client.change(mkdir(b"a"))
        nodes[0].answer = silent
        future = client.change(mkdir(b"b"))
        await until(lambda: nodes[1].attaches and nodes[2].attaches, "the others are asked")
        stream = nodes[0].live
        stream.send(nodes[0].apply(stream, stream.requests[-1]))
        await future
        assert client.connector.reconnects == 0
        assert len(nodes[0].attaches) == 1


async def test_an_idle_client_does_not_probe_other_nodes(nodes: list[FakeMeta]) -> None:
    clock = ManualClock()
    client = await MetaClient.connect(url_of(*nodes), "test", clock=clock, timeouts=QUICK)
    try:
        await client.change(mkdir())
        for _ in range(3 * STALL_TICKS):
            clock.advance(TICK_S)
            assert not client.receiver._probing.is_busy
    finally:
        await client.close()


async def test_a_file_opened_during_a_probe_is_reported_to_the_new_leader(nodes: list[FakeMeta]) -> None:
    """The probe's attach was built before the open. If the client relied on it, the new leader could free the open file."""
    async with connected(*nodes) as client:
        await client.change(mkdir(b"a"))
        nodes[0].answer = silent
        nodes[1].frozen = True  # takes the attach, and does not answer yet
        nodes[1].lead()
        waiting = client.change(mkdir(b"b"))
        await until(lambda: nodes[1].thaw, "the other node is asked")
        stream = nodes[0].live
        opened = client.read(pb.Request(open=pb.Open(ino=9)))
        await until(lambda: len(stream.requests) == 3)
        stream.send(pb.Response(id=stream.requests[-1].id, attr=attr(9)))
        await opened
        nodes[1].wake()
        await waiting
        assert list(nodes[1].live.attach.open_inodes) == [9]


async def test_an_unreported_cached_open_is_registered_with_the_new_leader(nodes: list[FakeMeta]) -> None:
    """The file system registers its cached opens when it is notified of the reset."""
    async with connected(*nodes) as client:
        await client.change(mkdir(b"a"))
        client.events.reset.subscribe(lambda reason: client.hold(9))
        nodes[0].answer = silent
        nodes[1].lead()
        await client.change(mkdir(b"b"))
        assert list(nodes[1].live.attach.open_inodes) == [9]


async def test_a_stream_replaced_by_an_abandoned_attach_is_not_treated_as_a_takeover(nodes: list[FakeMeta]) -> None:
    """An abandoned attempt, for example at a second address of the same node, can take effect late and replace the stream."""
    async with connected(nodes[0], timeouts=Timeouts(attach_s=0.2, stagger_s=0.05, close_s=0.5)) as client:
        nodes[0].frozen = True
        nodes[0].live.cut()
        await until(lambda: len(nodes[0].thaw) >= 1, "an attempt that has no answer")
        await until(lambda: len(nodes[0].thaw) >= 2, "and one after it")
        nodes[0].wake()
        await until(lambda: client.connected)
        nodes[0].live.end(pb.End.ABORTED, "replaced")
        await client.change(mkdir())
        assert client.session_id == 1


async def test_a_client_starts_a_new_session_if_the_new_leader_does_not_know_the_old_one(nodes: list[FakeMeta]) -> None:
    async with connected(*nodes) as client:
        nodes[0].answer = silent
        future = client.change(mkdir(b"lost"))
        await until(lambda: nodes[0].live.requests)
        nodes[1].refuse_attach = lambda attach: (pb.End.NOT_FOUND, "no-session") if attach.session else None
        nodes[0].follow()
        nodes[0].live.end(pb.End.UNAVAILABLE, "not-leader")
        with pytest.raises(FsError, match="EIO"):
            await future
        await client.change(mkdir(b"new"))
        assert client.session_id == 2


# --- dialing and liveness rules, without I/O ---


def test_the_delay_between_leader_searches_is_a_small_part_of_the_outage() -> None:
    outage_s = 0.0
    for retries in range(30):
        assert AFTER_LOSS.delay_s(retries) <= 0.1 + outage_s / 4
        outage_s += AFTER_LOSS.delay_s(retries)


def test_a_dial_round_tries_hinted_nodes_first_and_each_node_at_most_twice() -> None:
    dial_round = DialRound([A, B, C])
    assert dial_round.next() == A
    dial_round.failed(A, C)
    assert dial_round.next() == C
    dial_round.failed(C, None)
    assert dial_round.next() == B
    dial_round.failed(B, A)  # it may lead by now
    assert dial_round.next() == A
    dial_round.failed(A, B)
    assert dial_round.next() == B
    dial_round.failed(B, A)  # each node is tried at most twice
    assert not dial_round


def test_a_hint_to_a_node_that_is_being_dialed_is_ignored() -> None:
    dial_round = DialRound([A, B])
    dial_round.next()
    dial_round.next()
    dial_round.failed(B, A)
    assert not dial_round
    dial_round.failed(A, D)
    assert dial_round.next() == D


def test_endpoints_prefer_working_nodes_and_never_drop_those_of_the_url() -> None:
    endpoints = Endpoints([A, B])
    endpoints.prefer(B)
    assert endpoints.all == (B, A)
    endpoints.learn([C, B])
    assert endpoints.all == (B, A, C)
    endpoints.demote(B)
    assert endpoints.all == (A, C, B)
    endpoints.learn([D])
    assert endpoints.all == (A, B, D)
    endpoints.prefer(C)  # by a hint
    assert endpoints.all == (C, A, B, D)
    endpoints.learn([Address("n", port) for port in range(1, 2000)])
    assert len(endpoints.all) < 100


def test_a_silent_connection_is_pinged_and_then_declared_lost() -> None:
    pulse = Pulse()
    pulse.tick(1, 0, waiting=False)
    doubts = [pulse.tick(1, 0, waiting=False) for _ in range(LOST_TICKS)]
    assert doubts.index(LivenessAction.PING) == PING_TICKS - 1
    assert doubts[-1] is LivenessAction.LOST
    assert doubts.count(LivenessAction.NONE) == LOST_TICKS - 2
    pulse.tick(2, 0, waiting=False)
    assert pulse.tick(2, 0, waiting=False) is LivenessAction.NONE


def test_notifications_without_replies_trigger_probes_of_other_nodes() -> None:
    pulse = Pulse()
    doubts = [pulse.tick(n, 0, waiting=True) for n in range(1, 60)]
    assert doubts[: STALL_TICKS - 1] == [LivenessAction.NONE] * (STALL_TICKS - 1)
    assert doubts[STALL_TICKS - 1] is LivenessAction.PROBE
    assert LivenessAction.LOST not in doubts
    assert 20 < doubts.count(LivenessAction.PROBE) < 30
    assert pulse.tick(60, 1, waiting=True) is LivenessAction.NONE
