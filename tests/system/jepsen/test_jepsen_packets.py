"""The lab's network can delay, reorder and duplicate packets, and counts the packets that it affects."""

from __future__ import annotations

import random
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Iterator

import pytest

from jepsen import late_packets, network
from jepsen.network import Lab
from tests.kit.needs import require

pytestmark = pytest.mark.full

#: A TCP echo server for one connection.
ECHO = """
import socket, sys
server = socket.create_server((sys.argv[1], 7000))
print("ready", flush=True)
talk, _ = server.accept()
while data := talk.recv(100):
    talk.sendall(data)
"""


@pytest.fixture
def lab() -> Iterator[Lab]:
    require("network")
    with Lab(["n1"], ["client"]) as running:
        yield running


@pytest.fixture
def talk(lab: Lab) -> Iterator[socket.socket]:
    """A connection from the client's host to an echo server on the node's host."""
    with subprocess.Popen(
        [*lab.prefix("n1"), sys.executable, "-c", ECHO, lab.address["n1"]], stdout=subprocess.PIPE, text=True
    ) as echo:
        assert echo.stdout is not None
        assert echo.stdout.readline() == "ready\n"
        with (
            open("/proc/thread-self/ns/net", "rb") as own_namespace,
            open(f"/run/netns/{lab.namespace('client')}", "rb") as client_namespace,
        ):
            network.enter(client_namespace.fileno())
            try:
                connection = socket.create_connection((lab.address["n1"], 7000), timeout=30)
            finally:
                network.enter(own_namespace.fileno())
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with connection:
            yield connection


def time_round_trips(connection: socket.socket, count: int) -> float:
    """Make `count` round trips, check each reply, and return the elapsed seconds."""
    start_s = time.monotonic()
    for number in range(count):
        connection.sendall(b"%09d" % number)
        assert connection.recv(100) == b"%09d" % number
    return time.monotonic() - start_s


def test_delayed_packets_arrive_late_until_the_network_is_healed(lab: Lab, talk: socket.socket) -> None:
    lab.delay(0.1, random.Random(1))
    assert time_round_trips(talk, 20) > 0.5, "on average each answer is 0.1 s late"
    assert lab.caught() >= 40
    lab.heal()
    time_round_trips(talk, 20)
    assert lab.caught() == 0


def test_duplicated_packets_reach_the_node_without_breaking_the_stream(lab: Lab, talk: socket.socket) -> None:
    lab.duplicate(1.0)
    time_round_trips(talk, 20)
    assert lab.caught() >= 40
    netstat = subprocess.run([*lab.prefix("n1"), "cat", "/proc/net/netstat"], capture_output=True, text=True, check=True).stdout
    names, values = (line.split() for line in netstat.splitlines()[:2])
    assert int(values[names.index("TCPDSACKOldSent")]) >= 10, "the node has seen them, and says so to the sender"


def test_netlink_messages_are_padded_and_packet_ids_are_parsed() -> None:
    """Only packet messages carry a packet ID, so other messages are skipped."""
    packet_message = late_packets.message(3 << 8, (7, b"abc"), (1, struct.pack("!IHBB", 77, 0, 0, 0)))
    other_message = late_packets.message(3 << 8 | 2, (1, struct.pack("!I", 5)))
    assert len(packet_message) % 4 == 0
    assert list(late_packets.packets(other_message + packet_message)) == [77]
