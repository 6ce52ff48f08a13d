"""Thousands of real sessions that send plausible reports, from one child process.

    with Cluster(home, options=("--max-sessions", 10_100, "--session-ttl", "60s")) as cluster:
        cluster.start()
        with many_sessions(cluster.url, 10_000):     # all are attached, and have reported
            ...

Session N reports as `node-0000N:/mnt/data`. The last one waits for its object store, and is the slowest.
The sessions follow a new leader.
"""

from __future__ import annotations

import asyncio
import bisect
import contextlib
import functools
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

import uvloop

from fuseclient.volume_url import VolumeUrl
from keelfs import __version__
from keelfs.settings import settings
from metaserver.port import descriptors
from protos import meta_pb2
from protos.client_stream import ClientStream, Disconnected
from protos.latency import BOUNDS_S, BUCKETS
from protos.report_pb2 import Latency, MountReport

if TYPE_CHECKING:
    import ssl
    from collections.abc import Iterator

#: As that of a mount. With 10,000 sessions, that takes most of a core on both sides together; raise it on a busy machine.
INTERVAL_S: Final = float(os.environ.get("KEELFS_TEST_REPORT_S", "5"))
_KINDS: Final = 16  # of load
_CONNECTING: Final = 256
_HEARTBEAT_S: Final = 30.0  # while others still connect: reports would take their CPU time
#: Requests a second, and their duration.
_OPERATIONS: Final = {
    "lookup": (40, 0.0002),
    "getattr": (60, 0.00005),
    "open": (10, 0.0004),
    "read": (30, 0.002),
    "write": (20, 0.0001),
    "create": (4, 0.0008),
    "flush": (10, 0.004),
    "release": (10, 0.00005),
}


def host_of(number: int) -> str:
    return f"node-{number:05d}"


def latency(count: int, seconds: float) -> Latency:
    """So many requests of this duration."""
    counts = [0] * BUCKETS
    counts[bisect.bisect_left(BOUNDS_S, seconds)] = count
    return Latency(counts=counts, sum_s=count * seconds)


@functools.lru_cache(maxsize=256)
def _counters(load: int, age_s: int, is_slow: bool) -> bytes:
    work, store_s = load * age_s, 0.8 if is_slow else 0.02
    operations = {name: latency(work * per_s, seconds) for name, (per_s, seconds) in _OPERATIONS.items()}
    report = MountReport(
        uptime_ms=1000 * age_s,
        operations=operations | ({"fsync": latency(2 * work, store_s)} if is_slow else {}),
        meta=latency(5 * work, 0.0007),
        store={"get": latency(2 * work, store_s), "put": latency(work, store_s)},
        cache_hits={"metadata": 90 * work, "memory": 25 * work},
        cache_misses={"metadata": 10 * work, "memory": 5 * work},
        read_bytes=work << 20,
        written_bytes=work << 18,
        dirty_bytes=load << 20,
        rss_bytes=90 << 20,
        cpu_s=0.01 * work,
    )
    return report.SerializeToString()


class _Session:
    def __init__(self, url: VolumeUrl, tls: ssl.SSLContext | None, number: int, *, is_slow: bool) -> None:
        self._addresses, self._tls, self._number, self._is_slow = url.addresses, tls, number, is_slow
        self._attach = meta_pb2.Attach(volume=url.volume, protocol=1, client=f"{host_of(number)}:/mnt/data")
        self._name = MountReport(version=__version__, host=host_of(number), mountpoint="/mnt/data").SerializeToString()
        self._began_s = time.monotonic()
        self._stream: ClientStream | None = None

    def frame(self, frame: meta_pb2.ServerFrame) -> None: ...

    def writable(self) -> None: ...

    def ended(self, ended: Disconnected) -> None:
        self._stream = None

    async def _connect(self, first: list[int]) -> ClientStream:
        """`first`: which address the last session found the leader at."""
        while True:
            at = first[0]
            address = self._addresses[at % len(self._addresses)]
            try:
                stream = await ClientStream.connect(address.host, address.port, self._tls)
                attached = await stream.attach(self._attach)
            except Disconnected as refused:
                if refused.end is not None and refused.end.reason == "no-session":
                    self._attach.session = 0
                elif refused.end is not None and refused.end.code != meta_pb2.End.UNAVAILABLE:
                    raise
                first[0] = max(first[0], at + 1)
                await asyncio.sleep(0.1)
            else:
                if not self._attach.session:
                    self._began_s = time.monotonic()
                self._attach.session, self._attach.secret = attached.session, attached.secret
                return stream

    async def run(self, connecting: asyncio.Semaphore, first: list[int], reported: asyncio.Event, ready: asyncio.Event) -> None:
        pause_s = INTERVAL_S * (0.2 + self._number * 0.618 % 0.8)  # spreads the reports over time
        while True:
            if (stream := self._stream) is None:
                async with connecting:
                    stream = self._stream = await self._connect(first)
                stream.start(self)
            counters = _counters(1 + self._number % _KINDS, 1 + int(time.monotonic() - self._began_s), self._is_slow)
            stream.write(meta_pb2.ClientFrame(report=self._name + counters).SerializeToString())  # two messages merge
            reported.set()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_HEARTBEAT_S):
                    await ready.wait()
            await asyncio.sleep(pause_s)
            pause_s = INTERVAL_S


async def _run(url: VolumeUrl, count: int) -> None:
    tls = settings().access(url.addresses).tls
    context, connecting, first = tls.current() if tls is not None else None, asyncio.Semaphore(_CONNECTING), [0]
    ready, *reported = [asyncio.Event() for _ in range(1 + count)]
    async with asyncio.TaskGroup() as tasks:
        for number, event in enumerate(reported):
            tasks.create_task(_Session(url, context, number, is_slow=number == count - 1).run(connecting, first, event, ready))
        for event in reported:
            await event.wait()
        ready.set()
        print("ready", flush=True)


@contextlib.contextmanager
def many_sessions(url: str, count: int) -> Iterator[None]:
    """With the certificate that this user's commands would show. Afterwards the sessions are silent until they expire."""
    command = [sys.executable, "-m", "tests.many_sessions", url, str(count)]
    with subprocess.Popen(command, cwd=Path(__file__).parent.parent, stdout=subprocess.PIPE, text=True) as child:
        try:
            assert child.stdout is not None
            assert child.stdout.readline() == "ready\n", "the sessions could not be opened; see the captured stderr"
            yield
        finally:
            child.kill()


if __name__ == "__main__":
    descriptors.raised()
    uvloop.run(_run(VolumeUrl.parse(sys.argv[1]), int(sys.argv[2])))
