"""A clock that the harness sets, for one node: `python -m jepsen.clock FILE keelfs server ...` in the place of
`python -m keelfs server ...`.

libfaketime is no help: with it LMDB refuses to commit. So the time of day and the monotonic clock are replaced where Python
programs read them, before anything else is imported. Both run at another rate; only the time of day jumps, as with NTP and on a
machine that was moved. What C code reads itself is true: timeouts of the kernel's, and whether a certificate is valid for TLS.

The clock is a file that both processes have in memory: five numbers that the harness writes, and what the node was told last.
"""

from __future__ import annotations

import mmap
import runpy
import struct
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

_SET: Final = struct.Struct("4d")  # jump, rate; since when, and how far it was off by its rate then
_TOLD: Final = struct.Struct("d")
_SIZE: Final = _SET.size + _TOLD.size
_NS: Final = 1_000_000_000


def off_s(setting: Sequence[float], now: float) -> float:
    """How far a clock is off that runs at another rate, without its jump."""
    _, rate, since, off_then = setting
    return off_then + (now - since) * (rate - 1.0)


class Clock:
    """The harness's end."""

    def __init__(self, path: Path) -> None:
        path.write_bytes(_SET.pack(0.0, 1.0, time.monotonic(), 0.0) + _TOLD.pack(0.0))
        with open(path, "r+b") as file:
            self._memory = mmap.mmap(file.fileno(), _SIZE)

    def set(self, jump_s: float, rate: float) -> None:
        """The monotonic clock goes on from where it is. The time of day loses its drift: gRPC computes deadlines from it and
        compares them with the true time, so a few seconds would fail all calls between Raft groups for good."""
        now = time.monotonic()
        self._memory[: _SET.size] = _SET.pack(jump_s, rate, now, off_s(_SET.unpack_from(self._memory), now))

    @property
    def off_s(self) -> float:
        """By how much the node's time of day was wrong when it looked last."""
        told: float = _TOLD.unpack_from(self._memory, _SET.size)[0]
        return told


def skip(path: str, wall_s: float, monotonic_s: float) -> None:
    """Advance the clocks in that file. If both advance alike, their processes see that time has passed."""
    with open(path, "r+b") as file, mmap.mmap(file.fileno(), _SIZE) as memory:
        jump_s, rate, since, off_then = _SET.unpack_from(memory)
        memory[: _SET.size] = _SET.pack(jump_s + wall_s, rate, since, off_then + monotonic_s)


def install(path: str) -> None:
    """This process reads that clock from now on."""
    with open(path, "r+b") as file:
        memory = mmap.mmap(file.fileno(), _SIZE)
    true_time, true_time_ns, true_monotonic = time.time, time.time_ns, time.monotonic

    def wrong() -> float:
        setting = _SET.unpack_from(memory)
        off: float = setting[0] + off_s(setting, true_monotonic()) - setting[3]
        _TOLD.pack_into(memory, _SET.size, off)
        return off

    def steady() -> float:
        now = true_monotonic()
        return now + off_s(_SET.unpack_from(memory), now)

    time.time = lambda: true_time() + wrong()
    time.time_ns = lambda: true_time_ns() + int(wrong() * _NS)
    time.monotonic, time.monotonic_ns = steady, lambda: int(steady() * _NS)


def main() -> None:
    """The module, with its own arguments."""
    path, module, *words = sys.argv[1:]
    install(path)
    sys.argv = [module, *words]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
