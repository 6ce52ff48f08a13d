"""Connections between nodes on real loopback sockets, with and without TLS: order, limits, loss and replacement."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import random
import select
import socket
import ssl
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from keelfs.admin.node.free_ports import free_ports
from keelfs.base.addresses import join_address, split_address
from keelfs.raft.consensus import messages as m
from keelfs.raft.log.record import LogEntry
from keelfs.raft.peer import peer_wire as wire
from keelfs.raft.peer.peer_connection import ConnectionLimits, PeerConnection
from keelfs.raft.peer.peer_dialer import DialTiming
from keelfs.raft.peer.peer_transport import PeerLimits
from keelfs.tls.contexts import TlsFiles
from tests.kit.waiting import until
from tests.unit.raft.peer_nodes import (
    CLUSTER,
    QUICK,
    TIMEOUT_S,
    Node,
    Stranger,
    certificates,
    close,
    incarnation,
    on_both_loops,
    start_cluster,
)

pytestmark = pytest.mark.full

Files = dict[str, TlsFiles | None]


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the CA and the certificates of the three nodes."""
    directory: Path = tmp_path_factory.mktemp("certs")
    certificates(directory, "n1", "n2", "n3")
    return directory


@pytest.fixture(params=["plain", "tls"])
def files(request: pytest.FixtureRequest, made: Path) -> Files:
    return {n: TlsFiles.of(made, n) if request.param == "tls" else None for n in ("n1", "n2", "n3")}


def append(number: int, size: int = 100) -> m.Append:
    return m.Append(1, number, 1, 0, 0, (LogEntry(number + 1, 1, bytes(size)),))


def hello(name: str, start: int = 1, **changes: Any) -> wire.Hello:
    usual = wire.Hello(CLUSTER, name, incarnation(name), start, bytes(16), 1, 0, 0, 1)
    return replace(usual, **changes)


async def greet(stranger: Stranger, own_hello: wire.Hello, serial: int = 1) -> None:
    """Perform a complete handshake as a fake node."""
    stranger.write(wire.encode(own_hello))
    node_hello = await stranger.read()
    assert isinstance(node_hello, wire.Hello)
    if own_hello.name > node_hello.name:
        stranger.write(wire.encode(wire.Welcome(1)))
        assert isinstance(await stranger.read(), wire.Welcome)
    else:
        assert isinstance(await stranger.read(), wire.Welcome)
        stranger.write(wire.encode(wire.Welcome(serial)))


@on_both_loops
async def test_three_nodes_find_each_other_and_pass_messages(files: Files) -> None:
    nodes = [Node(name, files[name]) for name in ("n1", "n2", "n3")]
    await start_cluster(*nodes)
    for node in nodes:
        for other in nodes:
            if node is not other:
                assert node.transport.send(other.name, m.TimeoutNow(ord(node.name[1])))
    await until(lambda: all(len(node.messages()) == 2 for node in nodes))
    for node in nodes:
        assert {(e[1], e[2].term) for e in node.events if e[0] == "message"} == {
            (other.name, ord(other.name[1])) for other in nodes if other is not node
        }
        assert not node.transport.send("n9", m.TimeoutNow(1))
    before = list(nodes[0].events)
    await close(*nodes)
    assert nodes[0].events == before  # `close` makes no callbacks


@on_both_loops
async def test_close_returns_if_a_dial_is_cancelled_just_as_it_connects(files: Files) -> None:
    """Regression: the node waited forever for such a connection, so a server could not stop.

    If the dialing task is cancelled at that moment, uvloop calls `connection_made` but never `connection_lost`.
    """
    a, b = Node("n1", files["n1"]), Node("n2", files["n2"])
    await a.start()
    await b.start()
    on_made, closing = a.transport.socket_connected, []

    def close_now(connection: PeerConnection) -> None:
        on_made(connection)
        if connection.dialed is not None and not closing:
            closing.append(asyncio.get_running_loop().create_task(a.transport.close()))

    a.transport.socket_connected = close_now  # type: ignore[method-assign]
    a.set_members([a, b])
    await until(lambda: closing, "a call")
    await asyncio.wait_for(closing[0], TIMEOUT_S)


@on_both_loops
async def test_messages_stay_in_order_under_load_in_both_directions(files: Files) -> None:
    seed = random.randrange(1 << 32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    a, b = Node("n1", files["n1"]), Node("n2", files["n2"])
    await start_cluster(a, b)
    sent: dict[str, list[Any]] = {"n1": [], "n2": []}
    for number in range(600):
        for node, other in ((a, "n2"), (b, "n1")):
            message = append(number, rng.choice((0, 10, 1000, 30000, 400000 if number % 100 == 0 else 5)))
            assert node.transport.send(other, message)
            sent[node.name].append(message)
        if number % 50 == 0:
            await asyncio.sleep(0)
    await until(lambda: len(a.messages()) == len(b.messages()) == 600, "everything has arrived")
    assert (b.messages(), a.messages()) == (sent["n1"], sent["n2"])
    assert a.count("connected") == b.count("connected") == 1


@on_both_loops
async def test_the_largest_message_is_delivered(files: Files) -> None:
    slow_dialing = PeerLimits(
        dialing=DialTiming(initial_delay_s=60)
    )  # a second connection would replace the one with the message
    a, b = Node("n1", files["n1"]), Node("n2", files["n2"], limits=slow_dialing)
    await start_cluster(a, b)
    largest = append(5, 16 << 20)
    assert a.transport.send("n2", largest)
    assert a.transport.send("n2", m.TimeoutNow(2))
    await until(lambda: len(b.messages()) == 2)
    assert b.messages() == [largest, m.TimeoutNow(2)]


@on_both_loops
async def test_send_transmits_without_waiting_for_the_event_loop(made: Path, files: Files) -> None:
    """The leader sends and then syncs its log on the same thread. The followers' syncs must run in parallel with that."""
    node = await Node("n1", files["n1"]).start()
    node.set_members([node, Node("n2", address="127.0.0.1:1").member()])
    arrived = threading.Event()

    def other_side() -> None:
        host, port = split_address(node.address)
        with contextlib.ExitStack() as stack:
            sock: socket.socket = stack.enter_context(socket.create_connection((host, port)))
            if files["n2"] is not None:
                sock = stack.enter_context(plain_client_context(made, "n2").wrap_socket(sock))
            file = stack.enter_context(sock.makefile("rwb"))

            def read() -> Any:
                (length,) = wire.PREFIX.unpack(file.read(4))
                return wire.decode(file.read(length))

            file.write(wire.framed(wire.encode(hello("n2"))) + wire.framed(wire.encode(wire.Welcome(1))))
            file.flush()
            assert [type(read()) for _ in range(2)] == [wire.Hello, wire.Welcome]
            for _ in range(3):
                read()
            arrived.set()
            closing.wait(TIMEOUT_S)

    closing = threading.Event()
    thread = threading.Thread(target=other_side)
    thread.start()
    await until(lambda: node.is_connected("n2"))
    for number in range(3):
        assert node.transport.send("n2", append(number, 20000))
    assert arrived.wait(TIMEOUT_S), "the loop stands still, and nothing has left"
    closing.set()
    thread.join()


def plain_client_context(directory: Path, name: str | None, ca: Path | None = None) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.load_verify_locations((ca or directory) / "ca.crt")
    if name is not None:
        context.load_cert_chain(directory / f"{name}.crt", directory / f"{name}.key")
    return context


@on_both_loops
async def test_a_lost_connection_is_reestablished(files: Files) -> None:
    a, b = Node("n1", files["n1"]), Node("n2", files["n2"])
    await start_cluster(a, b)
    restarted = await b.restart()
    await until(lambda: a.count("connected") == 2 and restarted.is_connected("n1"))
    assert [e[0] for e in a.events] == ["connected", "disconnected", "connected"]
    assert restarted.book.start == 2
    assert a.transport.send("n2", m.TimeoutNow(5))
    await until(lambda: restarted.messages() == [m.TimeoutNow(5)])


@on_both_loops
async def test_an_existing_member_dials_a_new_node_regardless_of_name_order(files: Files) -> None:
    """A new node knows no members, so the existing members must dial it, regardless of the order of their names."""
    new, old = await Node("n1", files["n1"]).start(), await Node("n2", files["n2"]).start()
    old.set_members([old, new], index=7)
    await until(lambda: new.is_connected("n2") and old.is_connected("n1"))
    new.set_members([old], index=3)  # it replays an old membership, without itself
    assert new.is_connected("n2")
    new.set_members([old, new], index=7)
    assert old.transport.send("n1", m.TimeoutNow(1))
    await until(lambda: new.messages())
    assert new.count("disconnected") == 0


@on_both_loops
async def test_a_node_admits_an_unknown_peer_that_has_a_newer_membership(files: Files) -> None:
    outdated, new = await Node("n1", files["n1"]).start(), await Node("n3", files["n3"]).start()
    outdated.set_members([outdated, Node("n2", address="127.0.0.1:1").member()], index=5)
    new.set_members([outdated, new], index=9)
    await until(lambda: outdated.is_connected("n3") and new.is_connected("n1"))


@on_both_loops
async def test_simultaneous_dials_leave_one_working_connection(files: Files) -> None:
    seed = random.randrange(1 << 32)
    print(f"seed {seed}")
    eager = replace(QUICK, dialing=replace(QUICK.dialing, initial_delay_s=0.0))
    for _ in range(15):
        a, b = Node("n1", files["n1"], eager), Node("n2", files["n2"], eager)
        await start_cluster(a, b)
        await until(lambda a=a, b=b: len(a.transport._all) == len(b.transport._all) == 1, "one connection is left")
        assert a.is_connected("n2")
        assert b.is_connected("n1")
        assert a.transport.send("n2", m.TimeoutNow(1))
        assert b.transport.send("n1", m.TimeoutNow(2))
        await until(lambda a=a, b=b: a.messages() and b.messages())
        await close(a, b)


@on_both_loops
async def test_a_new_connection_replaces_the_old_one_only_after_its_handshake() -> None:
    node = await Node("n2").start()
    node.set_members([node, Node("n1", address="127.0.0.1:1").member()])
    first = await Stranger.connect(node.address)
    await greet(first, hello("n1"), serial=1)
    await until(lambda: node.is_connected("n1"))
    second = await Stranger.connect(node.address)
    second.write(wire.encode(hello("n1")))
    assert isinstance(await second.read(), wire.Hello)
    assert isinstance(await second.read(), wire.Welcome)
    first.write(wire.encode(m.TimeoutNow(1)))
    await until(lambda: node.messages() == [m.TimeoutNow(1)])  # the old one is still in use
    assert node.count("disconnected") == 0
    second.write(wire.encode(wire.Welcome(2)))
    await first.ended()
    await until(lambda: node.count("connected") == 2)
    second.write(wire.encode(m.TimeoutNow(2)))
    await until(lambda: len(node.messages()) == 2)
    assert [e[0] for e in node.events] == ["connected", "message", "disconnected", "connected", "message"]
    late = await Stranger.connect(node.address)
    await greet(late, hello("n1"), serial=1)  # its serial is lower than that of the current connection
    await late.ended()
    assert node.is_connected("n1")
    assert node.count("connected") == 2


@on_both_loops
async def test_the_send_queue_for_a_stalled_reader_is_bounded(files: Files) -> None:
    limits = replace(QUICK, connection=replace(QUICK.connection, queue_bytes_max=4 << 20))
    a, b = Node("n1", files["n1"], limits), Node("n2", files["n2"])
    await start_cluster(a, b)
    connection = b.transport._open["n1"]
    assert connection._transport is not None
    connection._transport.pause_reading()
    accepted = 0
    while a.transport.send("n2", append(accepted, 100_000)):
        accepted += 1
        assert accepted < 1000, "nothing bounds the queue"
    assert accepted >= 30
    assert not a.transport.send("n2", m.TimeoutNow(1))  # later messages must not overtake the dropped one
    assert a.count("disconnected") == 0  # the callback is not made from inside `send`
    await until(lambda: a.count("disconnected") == 1)
    await until(lambda: a.count("connected") == 2)
    numbers = [message.prev_index for message in b.messages()]
    assert numbers == list(range(len(numbers)))


@on_both_loops
async def test_a_silent_peer_is_disconnected_unless_it_answers_pings() -> None:
    limits = replace(QUICK, ping_s=0.1, silence_s=0.4)
    node = await Node("n1", limits=limits).start()
    node.set_members([node, *(Node(n, address="127.0.0.1:1").member() for n in ("n2", "n3"))])
    dead, alive = await Stranger.connect(node.address), await Stranger.connect(node.address)
    await greet(dead, hello("n2"))
    await greet(alive, hello("n3"))
    await until(lambda: node.is_connected("n2", "n3"))

    async def answer() -> None:
        while True:
            ping = await alive.read()
            assert isinstance(ping, wire.Ping)
            alive.write(wire.encode(wire.Pong(ping.id)))

    answering = asyncio.ensure_future(answer())
    await until(lambda: node.is_connected("n3"))
    connection = node.transport._open["n3"]
    quiet_from = connection.last_contact_at
    await until(lambda: connection.last_contact_at > quiet_from + 3 * node.transport._limits.silence_s)
    assert node.events.count(("disconnected", "n3")) == 0
    answering.cancel()
    await asyncio.gather(answering, return_exceptions=True)


@on_both_loops
async def test_a_stalled_node_does_not_time_out_its_peers() -> None:
    """After a SIGSTOP or a sync that takes seconds, timers run before pending input is read."""
    now = [100.0]
    node = await Node("n1", clock=lambda: now[0]).start()
    node.set_members([node, Node("n2", address="127.0.0.1:1").member()])
    peer = await Stranger.connect(node.address)
    await greet(peer, hello("n2"))
    await until(lambda: node.is_connected("n2"))
    now[0] += 60
    node.transport._tick()
    assert node.transport.send("n2", m.TimeoutNow(1))
    for _ in range(7):
        now[0] += 0.5
        node.transport._tick()
    await until(lambda: not node.transport.connected())


@on_both_loops
async def test_pings_are_answered_and_a_flood_closes_the_connection() -> None:
    node = await Node("n1", limits=replace(QUICK, connection=replace(QUICK.connection, queue_bytes_max=1 << 16))).start()
    node.set_members([node, Node("n2", address="127.0.0.1:1").member()])
    peer = await Stranger.connect(node.address)
    await greet(peer, hello("n2"))
    peer.write(wire.encode(wire.Ping(7)))
    assert await peer.read() == wire.Pong(7)
    flood = wire.framed(wire.encode(wire.Ping(wire.NUMBER_MAX))) * 500

    async def send_flood() -> None:
        while True:
            peer.write_raw(flood)
            await peer.writer.drain()

    connection = node.transport._open["n2"]
    assert connection._transport is not None
    connection._transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    peer.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    peer.reader._transport.pause_reading()  # type: ignore[attr-defined]  # the peer never reads the pongs
    with contextlib.suppress(ConnectionError):
        async with asyncio.timeout(TIMEOUT_S):
            await send_flood()
    await until(lambda: not node.transport.connected())


@on_both_loops
async def test_a_removed_node_is_disconnected_with_the_reason(files: Files) -> None:
    a, b = Node("n1", files["n1"]), Node("n2", files["n2"])
    await start_cluster(a, b)
    a.set_members([a], index=4)
    await until(lambda: ("n1", "not-member") in b.refusals())
    await until(lambda: not a.transport.connected() and not b.transport.connected())
    assert b.transport.refused_by["n1"].reason == "not-member"
    a.set_members([a, b], index=5)
    await until(lambda: a.is_connected("n2") and b.is_connected("n1"))
    assert b.transport.refused_by == {}


@on_both_loops
async def test_close_flushes_queued_messages(files: Files) -> None:
    a, b = Node("n1", files["n1"]), Node("n2", files["n2"])
    await start_cluster(a, b)
    for number in range(40):
        assert a.transport.send("n2", append(number, 100_000))
    await a.transport.close()
    await until(lambda: len(b.messages()) == 40)


@on_both_loops
async def test_close_delivers_the_last_messages_despite_unread_input() -> None:
    """Closing a socket with unread input resets the connection, which can discard data that it has sent."""
    a, b = Node("n1"), Node("n2")
    await start_cluster(a, b)
    connection = a.transport._open["n2"]
    assert connection._transport is not None
    connection._transport.pause_reading()
    for number in range(20):
        assert b.transport.send("n1", append(number, 50_000))
    for number in range(10):
        assert a.transport.send("n2", append(number, 50_000))
    connection._transport.resume_reading()
    await a.transport.close()
    await until(lambda: not b.transport.connected())
    assert len(b.messages()) == 10


@on_both_loops
async def test_close_returns_even_if_the_peer_does_not_read() -> None:
    a, b = Node("n1"), Node("n2")
    await start_cluster(a, b)
    connection = b.transport._open["n1"]
    assert connection._transport is not None
    connection._transport.pause_reading()
    for number in range(300):
        a.transport.send("n2", append(number, 100_000))
    async with asyncio.timeout(TIMEOUT_S):
        await a.transport.close()


@on_both_loops
async def test_an_unreachable_member_is_redialed_until_it_answers() -> None:
    node = await Node("n1").start()
    later = Node("n2", address=f"127.0.0.1:{free_ports(1, 1)[0]}")
    broken = replace(later.member(), name="n3", incarnation=incarnation("n3"), peer="nowhere:http")
    node.set_members([node, later.member(), broken])
    await asyncio.sleep(0)
    later = await later.start(later.address)
    later.set_members([node, later])
    await until(lambda: node.is_connected("n2"))


def test_addresses_are_split_joined_and_validated() -> None:
    assert split_address("[::1]:7000") == ("::1", 7000)
    assert split_address(":7000") == ("", 7000)
    assert join_address("::1", 7000) == "[::1]:7000"
    assert join_address("10.0.0.1", 7000) == "10.0.0.1:7000"
    for wrong in ("", "host", "host:", "host:port", "host:65536", "host:-1", "host:٣"):
        with pytest.raises(ValueError, match="host:port"):
            split_address(wrong)


def test_the_default_peer_limits_match_the_documentation() -> None:
    assert ConnectionLimits() == ConnectionLimits(64 << 20, 5.0, 1.0)
    defaults: Callable[..., Any] = type(QUICK)
    assert (defaults().strangers_max, defaults().ping_s, defaults().silence_s) == (64, 1.0, 3.0)


@on_both_loops
@pytest.mark.parametrize("iterations", range(5))
async def test_a_connection_that_is_accepted_during_the_shutdown_is_closed(iterations: int) -> None:
    node = await Node("n1").start()
    gc.disable()  # the collector would close the socket
    try:
        with socket.create_connection(split_address(node.address)) as caller:
            for _ in range(iterations):
                await asyncio.sleep(0)
            await node.close()
            await until(lambda: select.select([caller], [], [], 0)[0], "the end of the connection")
    finally:
        gc.enable()
    gc.collect()
