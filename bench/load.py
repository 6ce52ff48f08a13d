"""A lightweight load generator: one session, requests encoded before timing starts, and no task per request.

It must use much less CPU than the server, or on a small machine the benchmark would measure the generator.

- It keeps `in_flight` requests outstanding: after each read, it sends one frame with as many requests as were answered.
- Like a mount, it acknowledges results and releases the files that it has created.
- An error response or a closed stream fails the benchmark.
"""

from __future__ import annotations

import asyncio
import os
import ssl
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from bench.programs import BenchError
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.framing import MAGIC, PROTOCOL, SERVER_FRAME_BYTES_MAX, Deframer, framed

_CRED = pb.Cred(skip_checks=True)  # as from a mount
_REQUESTS_TAG = pb.ClientFrame.REQUESTS_FIELD_NUMBER << 3 | 2  # length-delimited
_INO_BYTES = 8  # attributes begin with the inode's number, little-endian (protos/attr_layout.py)


def mkdir(parent: int, name: bytes) -> pb.Request:
    return pb.Request(mkdir=pb.MkDir(parent=parent, name=name, mode=0o755, cred=_CRED))


def create(parent: int, number: int) -> pb.Request:
    return pb.Request(create=pb.Create(parent=parent, name=b"file-%08d" % number, mode=0o644, exclusive=True, cred=_CRED))


def lookup(parent: int, number: int) -> pb.Request:
    return pb.Request(lookup=pb.Lookup(parent=parent, name=b"file-%08d" % number, cred=_CRED))


def unlink(parent: int, number: int) -> pb.Request:
    return pb.Request(unlink=pb.Unlink(parent=parent, name=b"file-%08d" % number, cred=_CRED))


class Op(NamedTuple):
    """A kind of request."""

    request: Callable[[int, int], pb.Request]  # builds a request from a directory's inode and a file number
    change: bool
    holds: bool  # the session holds the inode until it is released


OPS = {"create": Op(create, True, True), "lookup": Op(lookup, False, False), "unlink": Op(unlink, True, False)}


class Session(asyncio.Protocol):
    """A session on one volume. Call `attach`, then `run` (one call at a time), and finally `close`."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._deframer = Deframer(SERVER_FRAME_BYTES_MAX)
        self._transport: asyncio.Transport | None = None
        self._attached: asyncio.Future[pb.Attached] = self._loop.create_future()
        self._next_id = 1
        self._run: _Run | None = None
        self._failure: str | None = None
        self.root = 0

    @classmethod
    async def attach(cls, address: str, volume: str, tls: ssl.SSLContext | None) -> Session:
        """Connect and open a session. Raises BenchError, OSError."""
        host, _, port = address.rpartition(":")
        transport, session = await asyncio.get_running_loop().create_connection(cls, host, int(port), ssl=tls)
        session._transport = transport  # noqa: SLF001
        frame = pb.ClientFrame(attach=pb.Attach(volume=volume, client="bench", protocol=PROTOCOL))
        transport.write(MAGIC + framed(frame.SerializeToString()))
        session.root = (await session._attached).root  # noqa: SLF001
        return session

    @property
    def port(self) -> int:
        """The local port of the connection."""
        assert self._transport is not None
        return int(self._transport.get_extra_info("sockname")[1])

    async def ask(self, request: pb.Request, *, change: bool) -> pb.Response:
        """Send a single request and return its response."""
        answered = await self.run([request], change=change, in_flight=1)
        assert answered.last is not None
        return answered.last

    async def run(self, requests: Sequence[pb.Request], *, change: bool, in_flight: int, holds: bool = False) -> RunResult:
        """Send all requests and return their timings. This assigns their IDs, and the seqs of changes. Raises BenchError."""
        self._raise_if_failed()
        first = self._next_id
        self._next_id += len(requests)
        pieces = []
        for number, request in enumerate(requests, first):
            request.id = number
            if change:
                request.seq = number
            raw = request.SerializeToString()
            pieces.append(bytes([_REQUESTS_TAG]) + _varint(len(raw)) + raw)
        self._run = run = _Run(pieces, first, holds, self._loop.create_future())
        started, cpu = time.perf_counter(), time.process_time()
        self._send(run, in_flight)
        await run.done
        self._run = None
        return RunResult(run.latencies, time.perf_counter() - started, time.process_time() - cpu, run.last)

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()  # the shutdown of TLS could outlast the event loop

    def _send(self, run: _Run, count: int) -> None:
        """Send the next `count` requests in one frame. Concatenating encoded protobuf messages merges them."""
        pieces, released = run.take(count, time.perf_counter())
        if not pieces and not released:
            return
        tail = pb.ClientFrame(acked_seq=run.acked, released=released).SerializeToString()
        assert self._transport is not None
        self._transport.write(framed(b"".join([*pieces, tail])))

    def data_received(self, data: bytes) -> None:
        now = time.perf_counter()
        answered = 0
        for raw in self._deframer.feed(data):
            if not raw:
                continue
            frame = pb.ServerFrame.FromString(raw)
            if frame.HasField("end"):
                self._fail(f"the server ended the stream: {frame.end.reason} {frame.end.detail}")
                return
            if frame.HasField("attached"):
                self._attached.set_result(frame.attached)
            for response in frame.responses:
                answered += 1
                if response.errno:
                    self._fail(f"a request failed: {os.strerror(response.errno)} {response.detail}")
                    return
                assert self._run is not None
                self._run.answer(response, now)
        if answered and self._run is not None:
            self._send(self._run, answered)
            self._run.finish()

    def connection_lost(self, exc: Exception | None) -> None:
        self._fail(f"the connection is lost: {exc or 'closed by the server'}")

    def _raise_if_failed(self) -> None:
        if self._failure is not None:
            raise BenchError(self._failure)

    def _fail(self, reason: str) -> None:
        self._failure = self._failure or reason
        for future in (self._attached, self._run.done if self._run is not None else None):
            if future is not None and not future.done():
                future.set_exception(BenchError(reason))
                return


class RunResult(NamedTuple):
    """The result of a run: each latency in response order, the total time, this process's CPU time, and the last response.

    All times are in seconds.
    """

    latencies: list[float]
    seconds: float
    cpu_s: float
    last: pb.Response | None


class _Run:
    """Tracks which requests of a run have been sent and answered."""

    def __init__(self, pieces: list[bytes], first: int, holds: bool, done: asyncio.Future[None]) -> None:
        self._pieces = pieces
        self._first = first
        self._holds = holds
        self._sent_at: list[float] = []
        self._is_answered = bytearray(len(pieces))
        self._released: list[int] = []
        self.acked = first - 1  # every request up to here is answered
        self.latencies: list[float] = []
        self.last: pb.Response | None = None
        self.done = done

    def take(self, count: int, now: float) -> tuple[list[bytes], list[int]]:
        """Return the next requests to send, and the inodes to release."""
        sent = len(self._sent_at)
        pieces = self._pieces[sent : sent + count]
        self._sent_at += [now] * len(pieces)
        released, self._released = self._released, []
        return pieces, released

    def answer(self, response: pb.Response, now: float) -> None:
        index = response.id - self._first
        self.latencies.append(now - self._sent_at[index])
        self._is_answered[index] = 1
        unanswered = self._is_answered.find(0, self.acked + 1 - self._first)
        self.acked = self._first + (unanswered if unanswered >= 0 else len(self._pieces)) - 1
        if self._holds:
            self._released.append(int.from_bytes(response.attr[:_INO_BYTES], "little"))
        self.last = response

    def finish(self) -> None:
        if len(self.latencies) == len(self._pieces) and not self.done.done():
            self.done.set_result(None)


def _varint(value: int) -> bytes:
    """Protobuf's base-128 encoding."""
    encoded = bytearray()
    while value > 0x7F:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)
