"""The calls per second of one server's public Meta service: `python -m bench.grpc_calls`.

The server and one client run on this machine, with mutual TLS. The client is Python too, and may be the slower of the two.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, Final

import grpc

from bench.nodes import RaftGroups, raft_groups
from bench.processes import await_idle, cpu_s
from keelfs.admin.volume.formatting import create_volume
from keelfs.base.errors import ClientError
from keelfs.base.log import configure_logs
from keelfs.protos import meta_service_pb2 as api
from keelfs.protos.meta_service_pb2_grpc import MetaStub

VOLUME: Final = "bench"
HEAD: Final = "| call | in flight | calls/s | server CPU per call, µs | client CPU per call, µs |\n|---|---|---|---|---|"

_Call = Callable[[], Awaitable[object]]


async def _prepare(meta: Any) -> dict[str, _Call]:
    """Create the directories, and return the calls to measure."""
    for path in ("/a", "/a/b", "/a/b/c"):
        inode = (await meta.MkDir(api.MkDirRequest(volume=VOLUME, path=path))).attributes.inode
    names = map(str, itertools.count())

    def create(request_id: str) -> Any:
        return meta.Create(api.CreateRequest(volume=VOLUME, inode=inode, path=next(names), request_id=request_id))

    return {
        "`GetAttr` by inode": lambda: meta.GetAttr(api.GetAttrRequest(volume=VOLUME, inode=inode)),
        "`GetAttr` by a path of three names": lambda: meta.GetAttr(api.GetAttrRequest(volume=VOLUME, path="/a/b/c")),
        "`Create`": lambda: create(""),
        "`Create` with a request ID": lambda: create(next(names)),
    }


async def _measure(call: _Call, in_flight: int, seconds: float, pids: list[int]) -> tuple[float, float, float]:
    """Repeat a call. Returns the calls per second, and the server's and the client's CPU microseconds per call."""
    start_s, server_s, client_s = time.monotonic(), cpu_s(pids), time.process_time()

    async def repeat() -> int:
        count = 0
        while not count or time.monotonic() < start_s + seconds:
            await call()
            count += 1
        return count

    calls = sum(await asyncio.gather(*[repeat() for _ in range(in_flight)]))
    rate = calls / (time.monotonic() - start_s)
    return rate, (cpu_s(pids) - server_s) / calls * 1e6, (time.process_time() - client_s) / calls * 1e6


async def _print_table(node: RaftGroups, concurrencies: Sequence[int], seconds: float) -> None:
    plan = node.supervisor.plan
    async with grpc.aio.secure_channel(plan.nodes[0].admin, grpc.ssl_channel_credentials(*plan.client_tls.read())) as channel:
        calls = await _prepare(MetaStub(channel))
        print(HEAD)
        for (title, call), in_flight in itertools.product(calls.items(), concurrencies):
            await asyncio.to_thread(await_idle, node.pids)
            figures = await _measure(call, in_flight, seconds, node.pids)
            print(f"| {title} | {in_flight} |", *(f"{figure:,.0f} |" for figure in figures), flush=True)


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.grpc_calls", description=__doc__)
    parser.add_argument("--seconds", type=float, default=3, help="for each row")
    parser.add_argument("--in-flight", type=int, nargs="+", default=[1, 64], help="numbers of concurrent calls")
    options = parser.parse_args(argv)
    configure_logs("warning", "console")
    try:
        with tempfile.TemporaryDirectory(prefix="keel-bench-", dir="/var/tmp") as home, raft_groups(Path(home), 1) as node:
            with node.supervisor.admin() as client:
                create_volume(client, VOLUME, {"store": node.store})
            asyncio.run(_print_table(node, options.in_flight, options.seconds))
    except (ClientError, grpc.RpcError) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    print(f"\n{options.seconds:g} s for each row; {os.cpu_count()} cores.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
