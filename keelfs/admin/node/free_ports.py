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
#: The servers of these ports may not have started yet.
_given: Final[deque[int]] = deque(maxlen=1000)


def free_port_pair() -> int:
    """A free loopback port whose next port is free too."""
    return free_ports(1, 2)[0]


def free_ports(count: int, run: int, apart: int = 0) -> list[int]:
    """Ports on loopback, each the first of `run` neighbours that are free now, and that no recent call has returned. They are
    at least `apart` from each other."""
    draw = random.SystemRandom()
    found: list[int] = []
    with contextlib.ExitStack() as held:
        for _ in range(1000):
            port = draw.randrange(PORTS.start, PORTS.stop - run)
            if any(number in _given for number in range(port, port + run)) or any(abs(port - one) < apart for one in found):
                continue
            with contextlib.ExitStack() as these, contextlib.suppress(OSError):
                for number in range(port, port + run):
                    these.enter_context(socket.socket()).bind(("127.0.0.1", number))
                held.enter_context(these.pop_all())
                _given.extend(range(port, port + run))
                found.append(port)
                if len(found) == count:
                    return found
    raise ClientError(f"127.0.0.1 has too few free ports: {count} times {run} neighbouring ones are needed")
