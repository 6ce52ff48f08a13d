"""Runs a node with a fake clock that the harness controls.

Use `python -m jepsen.clock FILE keelfs server ...` instead of `python -m keelfs server ...`.

libfaketime does not work here, because LMDB refuses to commit under it. So this module patches Python's wall clock and
monotonic clock before anything else is imported. Both can run at a different rate. Only the wall clock jumps, as it does with
NTP or on a migrated machine. C code still sees the real time, for example in kernel timeouts and when TLS checks a certificate.

The harness and the node both map FILE into memory. It holds the clock's settings, which the harness writes, and the offset that
the node saw last.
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

_SETTING: Final = struct.Struct("4d")  # jump, rate, when the rate was set, and the drift up to then
_LAST_OFFSET: Final = struct.Struct("d")
_SIZE: Final = _SETTING.size + _LAST_OFFSET.size
_NS: Final = 1_000_000_000


def drift_s(setting: Sequence[float], now: float) -> float:
    """Return the drift in seconds that the clock's rate has caused up to `now`. This excludes its jump."""
    _, rate, since, earlier_drift_s = setting
    return earlier_drift_s + (now - since) * (rate - 1.0)


class Clock:
    """The harness's control over a node's clock."""

    def __init__(self, path: Path) -> None:
        path.write_bytes(_SETTING.pack(0.0, 1.0, time.monotonic(), 0.0) + _LAST_OFFSET.pack(0.0))
        with open(path, "r+b") as file:
            self._memory = mmap.mmap(file.fileno(), _SIZE)

    def set(self, jump_s: float, rate: float) -> None:
        """Set the wall clock's offset in seconds, and the rate of both clocks.

        The monotonic clock continues from its current value, but the wall clock's accumulated drift is reset. gRPC computes
        deadlines from the wall clock and compares them with the real time, so a few seconds of lasting drift would make all
        calls between Raft groups fail.
        """
        now = time.monotonic()
        self._memory[: _SETTING.size] = _SETTING.pack(jump_s, rate, now, drift_s(_SETTING.unpack_from(self._memory), now))

    @property
    def off_s(self) -> float:
        """The error of the node's wall clock when the node last read it, in seconds."""
        offset_s: float = _LAST_OFFSET.unpack_from(self._memory, _SETTING.size)[0]
        return offset_s


def skip(path: str, wall_s: float, monotonic_s: float) -> None:
    """Advance the clocks in the file `path`. Advancing both by the same amount simulates the passing of time."""
    with open(path, "r+b") as file, mmap.mmap(file.fileno(), _SIZE) as memory:
        jump_s, rate, since, earlier_drift_s = _SETTING.unpack_from(memory)
        memory[: _SETTING.size] = _SETTING.pack(jump_s + wall_s, rate, since, earlier_drift_s + monotonic_s)


def install(path: str) -> None:
    """Patch the `time` module of this process to use the clock in the file `path`."""
    with open(path, "r+b") as file:
        memory = mmap.mmap(file.fileno(), _SIZE)
    true_time, true_time_ns, true_monotonic = time.time, time.time_ns, time.monotonic

    def wall_offset_s() -> float:
        setting = _SETTING.unpack_from(memory)
        offset_s: float = setting[0] + drift_s(setting, true_monotonic()) - setting[3]
        _LAST_OFFSET.pack_into(memory, _SETTING.size, offset_s)
        return offset_s

    def fake_monotonic() -> float:
        now = true_monotonic()
        return now + drift_s(_SETTING.unpack_from(memory), now)

    time.time = lambda: true_time() + wall_offset_s()
    time.time_ns = lambda: true_time_ns() + int(wall_offset_s() * _NS)
    time.monotonic, time.monotonic_ns = fake_monotonic, lambda: int(fake_monotonic() * _NS)


def main() -> None:
    """Install the clock, and run the module that the command line names with the remaining arguments."""
    path, module, *arguments = sys.argv[1:]
    install(path)
    sys.argv = [module, *arguments]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
