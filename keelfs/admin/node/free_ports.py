"""Finds free ports on loopback."""

from __future__ import annotations

import contextlib
import random
import socket
from collections import deque
from typing import Final

from keelfs.base.errors import ClientError

#: Below the ports that the kernel gives to outgoing connections, which could take them between two starts.
PORTS = range(10_000, 32_000)
#: The servers of these ports may start after their reservation has ended.
_given: Final[deque[int]] = deque(maxlen=1000)


def free_port_pair() -> int:
    """A free loopback port whose next port is free too."""
    return free_ports(1, 2)[0]


def free_ports(count: int, run: int, apart: int = 0) -> list[int]:
    """Reserve ports on loopback, each the first of `run` free neighbours, and at least `apart` from each other.

    No call in another process returns them within the next minute. Their servers must set SO_REUSEADDR, as most do."""
    draw = random.SystemRandom()
    found: list[int] = []
    for _ in range(1000):
        port = draw.randrange(PORTS.start, PORTS.stop - run)
        numbers = range(port, port + run)
        if any(number in _given for number in numbers) or any(abs(port - one) < apart for one in found):
            continue
        with contextlib.suppress(OSError):
            _reserve(numbers)
            _given.extend(numbers)
            found.append(port)
            if len(found) == count:
                return found
    raise ClientError(f"127.0.0.1 has too few free ports: {count} times {run} neighbouring ones are needed")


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
