"""A mirror beside its source, one node each on this machine: how far it is behind under load, how fast it catches up, and
what it costs the source.

    python -m bench.mirror [--rate N] [--seconds N] [--records N] [--rounds N]

Lag is how long the source had had something that the mirror had not, asked for every few milliseconds. Catching up is over
records of one create each, which is the worst case: a record has what was acknowledged together.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from bisect import bisect_right
from collections.abc import Callable
from pathlib import Path
from typing import Self

import uvloop

from bench.engine import VOLUME, made
from bench.load import Session, create
from bench.nodes import OneNode, make_volume
from bench.processes import cpu_s
from bench.programs import BenchError, run
from keelfs.admin.node.free_ports import free_port_pair
from keelfs.admin.node.processes import stop_child
from keelfs.admin_client import AdminClient
from keelfs.base.background import spawn

_LOOK_S = 0.005
_TICK_S = 0.01


class Mirror:
    """One node that follows `source`; `start` and `stop` may be called again."""

    def __init__(self, home: Path, source: OneNode) -> None:
        self._data = home / "mirror"
        self._log = home / "mirror.log"
        self._listen = f"127.0.0.1:{free_port_pair()}"
        self._process: subprocess.Popen[bytes] | None = None
        admin = source.admin_address
        words = ["mirror", "create", "--source", source.address(), "--source-admin", admin, "--data", str(self._data)]
        run([sys.executable, "-m", "keelfs", *words, "--name", "m1", "--listen", self._listen, "--insecure"])

    def start(self) -> None:
        self._process = spawn(["server", "--data", str(self._data)], self._log)

    def stop(self) -> None:
        process, self._process = self._process, None
        stop_child(process)

    def admin(self) -> AdminClient:
        host, _, port = self._listen.rpartition(":")
        return AdminClient(f"{host}:{int(port) + 1}")


class Track:
    """A number that only grows, and when it was seen to."""

    def __init__(self, look: Callable[[], int]) -> None:
        self._look = look
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self.seen: list[tuple[float, int]] = []

    def _run(self) -> None:
        while not self._ended.wait(_LOOK_S):
            found = self._look()
            self.seen.append((time.perf_counter(), found))

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join()


def lags(source: list[tuple[float, int]], mirror: list[tuple[float, int]]) -> list[float]:
    """For each look at the mirror: seconds since the source was first seen with something that it had not."""
    found = []
    for at, index in mirror:
        newer = bisect_right(source, index, key=lambda seen: seen[1])
        found.append(max(at - source[newer][0], 0.0) if newer < len(source) else 0.0)
    return found


async def paced(source: OneNode, volume: str, rate: int, seconds: float) -> int:
    """So many creates a second; how many there were."""
    session = await Session.attach(source.address(), volume, None)
    parent, done = await made(session, "paced"), 0
    started = time.perf_counter()
    while (now := time.perf_counter() - started) < seconds:
        due = int(now * rate) - done
        if due:
            await session.run([create(parent, done + number) for number in range(due)], change=True, in_flight=due, holds=True)
            done += due
        else:
            await asyncio.sleep(_TICK_S / 4)
    session.close()
    return done


async def steady(source: OneNode, volume: str, count: int, in_flight: int) -> float:
    """Creates; the server's CPU for each, in microseconds."""
    session = await Session.attach(source.address(), volume, None)
    parent = await made(session, f"steady-{time.monotonic_ns()}")
    pids = source.pids().values()
    before = cpu_s(pids)
    await session.run([create(parent, number) for number in range(count)], change=True, in_flight=in_flight, holds=True)
    session.close()
    return (cpu_s(pids) - before) / count * 1e6


def until_caught_up(source: AdminClient, mirror: AdminClient) -> float:
    """Seconds until the mirror has what the source has now."""
    wanted, started = source.changelog_stat().last, time.perf_counter()
    while mirror.mirror_status().index < wanted:
        if time.perf_counter() - started > 600:
            raise BenchError("the mirror does not catch up")
        time.sleep(_LOOK_S)
    return time.perf_counter() - started


def measure(home: Path, rate: int, seconds: float, records: int, rounds: int) -> None:
    """Print the figures."""
    source = OneNode(home)
    source.start()
    mirror = None
    try:
        make_volume(source, VOLUME, home / "objects")
        mirror = Mirror(home, source)
        admin, there = source.admin(), mirror.admin()
        mirror.start()
        until_caught_up(admin, there)
        with Track(lambda: admin.changelog_stat().last) as ahead, Track(lambda: there.mirror_status().index) as behind:
            done = uvloop.run(paced(source, VOLUME, rate, seconds))
        found = sorted(lags(ahead.seen, behind.seen))
        p99 = found[int(len(found) * 0.99)]
        print(f"lag at {done / seconds:.0f} creates/s: p50 {found[len(found) // 2] * 1000:.0f} ms, p99 {p99 * 1000:.0f} ms")

        mirror.stop()
        first = admin.changelog_stat().last
        uvloop.run(steady(source, VOLUME, records, 1))
        missed = admin.changelog_stat().last - first
        mirror.start()
        took = until_caught_up(admin, there)
        print(f"catching up: {missed} records in {took:.1f} s, {missed / took:.0f} records/s")

        cost: dict[bool, list[float]] = {True: [], False: []}
        for _ in range(rounds):
            cost[True].append(uvloop.run(steady(source, VOLUME, 20_000, 64)))
            mirror.stop()
            cost[False].append(uvloop.run(steady(source, VOLUME, 20_000, 64)))
            mirror.start()
            until_caught_up(admin, there)
        alone, followed = statistics.median(cost[False]), statistics.median(cost[True])
        more = followed / alone - 1
        print(f"CPU of the source per create: {alone:.0f} us alone, {followed:.0f} us with a mirror ({more:+.1%})")
    finally:
        if mirror is not None:
            mirror.stop()
        source.stop()


def main() -> int:
    """The command; exit code."""
    parser = argparse.ArgumentParser(description="a mirror beside its source")
    parser.add_argument("--rate", type=int, default=1000)
    parser.add_argument("--seconds", type=float, default=20.0)
    parser.add_argument("--records", type=int, default=30_000)
    parser.add_argument("--rounds", type=int, default=4)
    given = parser.parse_args()
    home = Path(tempfile.mkdtemp(prefix="keelfs-mirror-"))
    try:
        measure(home, given.rate, given.seconds, given.records, given.rounds)
    except BenchError as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    finally:
        shutil.rmtree(home)
    return 0


if __name__ == "__main__":
    sys.exit(main())
