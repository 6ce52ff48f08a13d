"""Finds free ports on loopback."""

from __future__ import annotations

import contextlib
import random
import socket
from collections import deque
from typing import Final

from keelfs.base.errors import ClientError

#: This range is below the kernel's ephemeral ports, which an outgoing connection could take while a server restarts.
PORTS = range(10_000, 32_000)
#: Recently returned ports. They are not reused, because their servers may start after the reservation has expired.
_recent_ports: Final[deque[int]] = deque(maxlen=1000)


def free_port_pair() -> int:
    """Return a free loopback port whose next port is free too."""
    return free_ports(1, 2)[0]


def free_ports(count: int, run: int, apart: int = 0) -> list[int]:
    """Reserve `count` ranges of `run` consecutive loopback ports, and return the first port of each.

    The returned ports are at least `apart` from each other. No call in another process returns them within the next minute.
    Their servers must set SO_REUSEADDR, as most do.
    """
    rng = random.SystemRandom()
    ports: list[int] = []
    for _ in range(1000):
        port = rng.randrange(PORTS.start, PORTS.stop - run)
        numbers = range(port, port + run)
        if any(number in _recent_ports for number in numbers) or any(abs(port - other) < apart for other in ports):
            continue
        with contextlib.suppress(OSError):
            _reserve(numbers)
            _recent_ports.extend(numbers)
            ports.append(port)
            if len(ports) == count:
                return ports
    raise ClientError(f"127.0.0.1 has too few free ports: {count} ranges of {run} consecutive ports are needed")


def _reserve(numbers: range) -> None:
    """Leave a connection in TIME_WAIT on each port, which refuses binds without SO_REUSEADDR. Raises OSError."""
    with contextlib.ExitStack() as stack:
        listeners = {("127.0.0.1", number): stack.enter_context(socket.socket()) for number in numbers}
        for address, listener in listeners.items():
            listener.bind(address)
        for address, listener in listeners.items():
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.listen()
            with socket.socket() as client:
                client.connect(address)
                listener.accept()[0].close()  # the side that closes first enters TIME_WAIT
