"""The lab's network delivers packets late, in another order and twice, and counts them."""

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

#: Answers what it is sent, and tells its sender how many packets have arrived, doubled ones too.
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
    with Lab(["n1"], ["client"]) as made:
        yield made


@pytest.fixture
def talk(lab: Lab) -> Iterator[socket.socket]:
    """A connection from the client's host to an echo on the node's."""
    with subprocess.Popen(
        [*lab.prefix("n1"), sys.executable, "-c", ECHO, lab.address["n1"]], stdout=subprocess.PIPE, text=True
    ) as echo:
        assert echo.stdout is not None
        assert echo.stdout.readline() == "ready\n"
        with open("/proc/thread-self/ns/net", "rb") as home, open(f"/run/netns/{lab.namespace('client')}", "rb") as there:
            network.enter(there.fileno())
            try:
                connection = socket.create_connection((lab.address["n1"], 7000), timeout=30)
            finally:
                network.enter(home.fileno())
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with connection:
            yield connection


def asked(talk: socket.socket, times: int) -> float:
    """Seconds for so many questions, all answered well."""
    began = time.monotonic()
    for number in range(times):
        talk.sendall(b"%09d" % number)
        assert talk.recv(100) == b"%09d" % number
    return time.monotonic() - began


def test_late_packets_arrive(lab: Lab, talk: socket.socket) -> None:
    lab.delay(0.1, random.Random(1))
    assert asked(talk, 20) > 0.5, "on average each answer is 0.1 s late"
    assert lab.caught() >= 40
    lab.heal()
    asked(talk, 20)
    assert lab.caught() == 0


def test_doubled_packets_do_no_harm(lab: Lab, talk: socket.socket) -> None:
    lab.duplicate(1.0)
    asked(talk, 20)
    assert lab.caught() >= 40
    said = subprocess.run([*lab.prefix("n1"), "cat", "/proc/net/netstat"], capture_output=True, text=True, check=True).stdout
    names, values = (line.split() for line in said.splitlines()[:2])
    assert int(values[names.index("TCPDSACKOldSent")]) >= 10, "the node has seen them, and says so to the sender"


def test_messages_for_the_kernel() -> None:
    """Attributes are padded, and only packets have numbers."""
    told = late_packets.message(3 << 8, (7, b"abc"), (1, struct.pack("!IHBB", 77, 0, 0, 0)))
    other = late_packets.message(3 << 8 | 2, (1, struct.pack("!I", 5)))
    assert len(told) % 4 == 0
    assert list(late_packets.packets(other + told)) == [77]
