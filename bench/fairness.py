"""The latency of one client, alone and while another identity floods the leader: `python -m bench.fairness`."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import multiprocessing
import tempfile
import time
from collections.abc import Callable, Iterator
from multiprocessing.synchronize import Event
from pathlib import Path
from typing import Any, NamedTuple

import uvloop

from bench.latencies import percentiles
from bench.load import Session, create, lookup, mkdir
from bench.nodes import ThreeNodes, make_volume
from bench.programs import BenchError
from keelfs.client.session.tls import ClientTlsFiles
from keelfs.core.access import grant as grants
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.framing import MAGIC, PING, PROTOCOL, framed
from keelfs.tls.certificates import make_missing

VOLUME, FLOODER = "fairness", "flooder"
SECONDS, FILES, STREAMS, BATCH = 3.0, 4096, 4, 256

#: Each flood's request builder, given a directory and a number. The files' inode numbers follow the directory's.
REQUESTS: dict[str, Callable[[int, int], pb.Request]] = {
    "readdir": lambda ino, _: pb.Request(readdir=pb.ReadDir(ino=ino, limit=FILES, attrs=True)),
    "lookup": lookup,
    "setattr": lambda ino, seq: pb.Request(seq=seq, setattr=pb.SetAttr(ino=ino + 1, valid=1, mode=0o600)),
    "note_reads": lambda ino, seq: pb.Request(seq=seq, note_reads=pb.NoteReads(inodes=range(ino, ino + FILES), atime_ns=seq)),
}
FLOODS = ("none", *REQUESTS, "ping", "attach")


class Flood(NamedTuple):
    kind: str
    address: str
    tls: ClientTlsFiles
    directory: int


def measure(nodes: ThreeNodes, home: Path, scale: float = 1.0) -> Iterator[dict[str, Any]]:
    """Yield the victim's create and lookup latencies under each flood."""
    make_volume(nodes, VOLUME, home / nodes.name / "objects")  # removed with the nodes
    with contextlib.closing(nodes.admin()) as admin:
        admin.add_grant(grants.encode(grants.Grant(FLOODER, grants.Role.MOUNT, VOLUME)))
    yield from uvloop.run(_rows(nodes, scale))


async def _mkdir(session: Session, name: str) -> int:
    """Make a directory below the root. Returns its inode."""
    response = await session.ask(mkdir(session.root, name.encode()), change=True)
    return int.from_bytes(response.attr[:8], "little")


async def _rows(nodes: ThreeNodes, scale: float) -> list[dict[str, Any]]:
    assert nodes.tls is not None
    certs, address = nodes.tls.ca.parent, nodes.address()
    make_missing(certs, FLOODER, (), ())
    tls = ClientTlsFiles(nodes.tls.ca, certs / f"{FLOODER}.crt", certs / f"{FLOODER}.key")
    rows = []
    with contextlib.closing(await Session.attach(address, VOLUME, nodes.tls.context().current())) as victim:
        big = await _mkdir(victim, "big")
        await victim.run(
            [create(big, number) for number in range(max(int(FILES * scale), 8))], change=True, in_flight=64, holds=True
        )
        for kind in FLOODS:
            directory = await _mkdir(victim, kind)
            with _flooding(Flood(kind, address, tls, big)) if kind != "none" else contextlib.nullcontext():
                times = await _latencies(victim, directory, SECONDS * scale)
            rows += [
                {"part": "fairness", "flood": kind, "op": op, "count": len(latencies), **percentiles(latencies)}
                for op, latencies in times
            ]
    return rows


async def _latencies(victim: Session, parent: int, seconds: float) -> list[tuple[str, list[float]]]:
    creates: list[float] = []
    lookups: list[float] = []
    until_s = time.monotonic() + seconds
    while not creates or time.monotonic() < until_s:
        creates += (await victim.run([create(parent, len(creates))], change=True, in_flight=1)).latencies
        lookups += (await victim.run([lookup(parent, len(lookups))], change=False, in_flight=1)).latencies
    return [("create", creates), ("lookup", lookups)]


@contextlib.contextmanager
def _flooding(flood: Flood) -> Iterator[None]:
    """Run a flood in a separate process, so that it does not delay the victim's event loop."""
    context = multiprocessing.get_context("spawn")
    begun = context.Event()
    process = context.Process(target=_flood, args=(flood, begun), daemon=True)
    process.start()
    try:
        if not begun.wait(60):
            raise BenchError(f"the {flood.kind} flood did not begin")
        yield
        if not process.is_alive():
            raise BenchError(f"the {flood.kind} flood ended before the measurement")
    finally:
        process.kill()
        process.join()


def _flood(flood: Flood, begun: Event) -> None:
    async def streams() -> None:
        await asyncio.gather(*[_stream(flood, begun) for _ in range(STREAMS)])

    uvloop.run(streams())


async def _stream(flood: Flood, begun: Event) -> None:
    host, _, port = flood.address.rpartition(":")
    tls, attach = flood.tls.context().current(), pb.ClientFrame(attach=pb.Attach(volume=VOLUME, protocol=PROTOCOL))
    while True:
        reader, writer = await asyncio.open_connection(host, int(port), ssl=tls)
        writer.write(MAGIC + framed(attach.SerializeToString()))
        await reader.read(1)
        begun.set()
        if flood.kind != "attach":
            await asyncio.gather(_discard(reader), _send(flood, writer))
        writer.close()


async def _discard(reader: asyncio.StreamReader) -> None:
    while await reader.read(1 << 20):
        pass


async def _send(flood: Flood, writer: asyncio.StreamWriter) -> None:
    """Send more than the leader can take, without using up the machine's CPU."""
    make = REQUESTS.get(flood.kind)
    count = 4 if flood.kind == "note_reads" else BATCH
    for first in itertools.count(1, count):
        if make is None:
            writer.write(PING * 8 * BATCH)
        else:
            requests = [make(flood.directory, seq).SerializeToString() for seq in range(first, first + count)]
            writer.write(framed(pb.ClientFrame(requests=requests).SerializeToString()))
        await writer.drain()
        await asyncio.sleep(0.01)


def main(scale: float = 1.0) -> None:
    with tempfile.TemporaryDirectory(prefix="keelfs-bench-", dir="/var/tmp") as home:
        nodes = ThreeNodes(Path(home))
        try:
            nodes.start()
            print("| flood | operation | p50, µs | p99, µs |\n|---|---|---|---|")
            for row in measure(nodes, Path(home), scale):
                print("| {flood} | {op} | {p50_us:,.0f} | {p99_us:,.0f} |".format_map(row))
        finally:
            nodes.stop()


if __name__ == "__main__":
    main()
