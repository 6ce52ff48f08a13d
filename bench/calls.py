"""Counts the Python calls that a single server makes for one unbatched request: `python -m bench.calls`.

Unlike a time, this count hardly depends on the machine. It covers KeelFS's functions on the event loop's thread, including
comprehensions and each resumption of a generator. The client has no lease, and runs in another thread.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from types import FrameType
from typing import Final
from unittest import mock

import keelfs
from bench.load import OPS, Session
from keelfs.admin.node.free_ports import free_ports
from keelfs.core.entry import CreateVolume
from keelfs.metaserver.config import ServerConfig
from keelfs.metaserver.replica import stepwise
from keelfs.metaserver.server import Server
from keelfs.metaserver.serving import leader_activity

_PACKAGE: Final = f"{Path(keelfs.__file__).parent}/"
_WARM_UP, _COUNTED = 600, 100


async def measure(home: Path) -> dict[str, Counter[str]]:
    """Count the calls of each function during _COUNTED creates, and during _COUNTED lookups."""
    listen, admin = [f"127.0.0.1:{port}" for port in free_ports(2, 2)]
    server = Server(ServerConfig(data_dir=home, listen=listen, admin=admin, reserve_bytes=0))
    calls: Counter[str] = Counter()

    def count(frame: FrameType, event: str, _: object) -> None:
        if event == "call" and frame.f_code.co_filename.startswith(_PACKAGE):
            calls[f"{frame.f_code.co_filename.removeprefix(_PACKAGE)}:{frame.f_code.co_qualname}"] += 1

    async def send_requests() -> dict[str, Counter[str]]:
        calls_by_op = {}
        with contextlib.closing(await Session.attach(listen, "calls", None)) as session:
            for name in ("create", "lookup"):
                op = OPS[name]
                for number in range(_WARM_UP + _COUNTED):
                    if number == _WARM_UP:
                        calls.clear()
                    await session.ask(op.request(session.root, number), change=op.change)
                calls_by_op[name] = calls.copy()
        return calls_by_op

    try:
        await server.start()
        assert server.leader_state is not None
        await server.leader_state.writes.call(
            CreateVolume("calls", json.dumps({"store": f"file://{home}/objects"}), 0, 0, 0o755)
        )
        sys.setprofile(count)
        return await asyncio.to_thread(asyncio.run, send_requests())
    finally:
        sys.setprofile(None)
        await server.stop()


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.calls", description=__doc__)
    parser.add_argument("--functions", action="store_true", help="list the calls of each function")
    options = parser.parse_args(argv)
    # Profiling slows the server down. Without these patches it would sample more requests for its statistics, and treat every
    # change as expensive.
    with (
        tempfile.TemporaryDirectory() as home,
        mock.patch.object(leader_activity, "PERIOD_S", 1e6),
        mock.patch.object(stepwise, "ORDINARY_S", 1e3),
    ):
        calls_by_op = asyncio.run(measure(Path(home)))
    for name, calls in calls_by_op.items():
        print(f"{name}: {calls.total() / _COUNTED:.0f} calls")
        for function, number in sorted(calls.items()) if options.functions else ():
            print(f"{number / _COUNTED:8.2f} {function}")


if __name__ == "__main__":
    main()
