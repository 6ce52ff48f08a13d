"""Finds free ports on loopback."""

from __future__ import annotations

import contextlib
import random
import socket
from typing import Final

from keelfs.base.errors import ClientError

_PORT_MIN: Final = 10_000
_PORT_MAX: Final = 32_000


def free_port_pair() -> int:
    """A free loopback port whose next port is free too."""
    return free_ports(1, 2)[0]


def free_ports(count: int, run: int) -> list[int]:
    """Ports on loopback, each the first of `run` neighbours that are free now, none of them in two runs.

    They lie below those that the kernel gives to outgoing connections, which could take them between two starts.
    """
    draw = random.SystemRandom()
    found: list[int] = []
    with contextlib.ExitStack() as held:
        for _ in range(1000):
            port = draw.randrange(_PORT_MIN, _PORT_MAX - run)
            with contextlib.ExitStack() as these, contextlib.suppress(OSError):
                for number in range(port, port + run):
                    these.enter_context(socket.socket()).bind(("127.0.0.1", number))
                held.enter_context(these.pop_all())
                found.append(port)
                if len(found) == count:
                    return found
    raise ClientError(f"127.0.0.1 has too few free ports: {count} times {run} neighbouring ones are needed")
