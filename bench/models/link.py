"""The link between the store and all other hosts: one rate in each direction, shared by all, and a fixed round trip.

The other hosts reach each other without a limit or a delay. A mount on the store's own host has no delay to the store or to
the metadata.
"""

from __future__ import annotations

import contextlib
import socket
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from bench.programs import run
from jepsen.late_packets import QUEUE
from jepsen.network import Lab, enter

STORE: Final = "store"  # a host
META: Final = "meta"  # the host of the metadata
ROUND_TRIP_S: Final = 0.025
_MTU: Final = "9000"  # as in the networks of clouds
_STREAMS: Final = 8
_SLOW_START_S: Final = 0.7
_STEADY_S: Final = 1.0


def delay_command(round_trip_s: float) -> list[str]:
    """Return the command that holds back the packets that a host has queued."""
    return [sys.executable, "-m", "bench.models.delay", str(round_trip_s)]


def queue_packets(lab: Lab, host: str, *, except_from: str) -> None:
    """Queue the TCP packets that reach `host`, for the `delay_command` that runs there."""
    delayed = ("-i", "eth0", "!", "-s", lab.address[except_from], "-p", "tcp")
    run([*lab.prefix(host), "iptables", "-w", "-A", "INPUT", *delayed, "-j", "NFQUEUE", "--queue-num", str(QUEUE)])


class Link:
    """Shapes and measures the link to the store. A `delay_command` must run on the store's host, or no packet reaches it."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        for host, address in lab.address.items():
            run(["ip", "-n", lab.namespace("hub"), "link", "set", host, "mtu", _MTU])
            self._on(host, "ip", "link", "set", "eth0", "mtu", _MTU)
            # Use CUBIC, Linux's default congestion control, regardless of this machine's setting.
            self._on(host, "ip", "route", "replace", f"{address.rpartition('.')[0]}.0/24", "dev", "eth0", "congctl", "cubic")
        queue_packets(lab, STORE, except_from=META)

    def _on(self, host: str, *command: str) -> str:
        return run([*self._lab.prefix(host), *command])

    def limit(self, mbit: float) -> None:
        bucket = ("root", "tbf", "rate", f"{mbit}mbit", "burst", "256kb", "latency", "100ms")
        self._on(STORE, "tc", "qdisc", "replace", "dev", "eth0", *bucket)
        self._on("hub", "tc", "qdisc", "replace", "dev", STORE, *bucket)

    def sent_bytes(self) -> int:
        """Return the bytes that the store's interface has sent, including HTTP and TCP headers and retransmissions."""
        line = next(line for line in self._on(STORE, "cat", "/proc/net/dev").splitlines() if "eth0:" in line)
        return int(line.partition(":")[2].split()[8])

    def round_trip_s(self, host: str) -> float:
        """The median time of a TCP handshake with the store's host."""
        times_s = []
        with self._listener() as listener:
            for _ in range(5):
                with self._socket(host) as client:
                    began = time.monotonic()
                    client.connect(listener.getsockname())
                    times_s.append(time.monotonic() - began)
        return statistics.median(times_s)

    def bytes_per_s(self, host: str, *, upload: bool) -> float:
        """Measure the throughput of plain TCP streams between `host` and the store's host, after slow start."""
        received = [0] * _STREAMS

        def send(end: socket.socket) -> None:
            with contextlib.suppress(OSError):
                while True:
                    end.sendall(bytes(1 << 20))

        def receive(end: socket.socket, number: int) -> None:
            buffer = bytearray(1 << 20)
            with contextlib.suppress(OSError):
                while count := end.recv_into(buffer):
                    received[number] += count

        with ThreadPoolExecutor(2 * _STREAMS) as pool, self._listener() as listener, contextlib.ExitStack() as stack:
            for number in range(_STREAMS):
                near = stack.enter_context(self._socket(host))
                near.connect(listener.getsockname())
                far = stack.enter_context(listener.accept()[0])
                sender, receiver = (near, far) if upload else (far, near)
                stack.callback(receiver.shutdown, socket.SHUT_RD)
                stack.callback(sender.shutdown, socket.SHUT_WR)
                pool.submit(send, sender)
                pool.submit(receive, receiver, number)
            time.sleep(_SLOW_START_S)
            before, began = sum(received), time.monotonic()
            time.sleep(_STEADY_S)
            return (sum(received) - before) / (time.monotonic() - began)

    def _listener(self) -> socket.socket:
        listener = self._socket(STORE)
        listener.bind((self._lab.address[STORE], 0))
        listener.listen()
        return listener

    def _socket(self, host: str) -> socket.socket:
        def make() -> socket.socket:
            with open(self._lab.file(host), "rb") as namespace:
                enter(namespace.fileno())
            return socket.socket()

        with ThreadPoolExecutor(1) as pool:  # a throwaway thread, because it stays in that network namespace
            return pool.submit(make).result()
