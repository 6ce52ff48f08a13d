"""A real server with TLS, which records its longest step.

A step is the CPU time of the serving thread between two turns of a timer of 1 ms. No client is answered during a step. CPU
time, unlike the time on a clock, hardly depends on what else the machine does.
"""

from __future__ import annotations

import asyncio
import contextlib
import multiprocessing
import os
import sys
import time
from typing import TYPE_CHECKING, Any, Final
from unittest import mock

from bench.programs import BenchError, run, wait_until
from keelfs.main import main
from keelfs.node import local_plan
from keelfs.node.cluster_up import LocalCluster
from metaserver.server import Server

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

_LONGEST, _TOTAL = 0, 1
_QUIET_S: Final = 0.25
_IDLE_SHARE: Final = 0.1  # of a core; the timer itself takes some
_BACKGROUND_MAX_S: Final = 600.0


class Leader:
    def __init__(self, plan: local_plan.LocalPlan, meter: Any) -> None:
        self.plan = plan
        self.node = plan.nodes[0]
        self._meter = meter

    def url(self, volume: str) -> str:
        return f"keel://{self.node.listen}/{volume}"

    def keelfs(self, *words: str) -> str:
        """Run a command as the administrator. Raises BenchError."""
        settings = [f"{name}={value}" for name, value in self.plan.client_env.items()]
        return run(["env", *settings, sys.executable, "-m", "keelfs", *words])

    def settle(self) -> None:
        """Wait until the work in the background has ended. Raises BenchError."""
        until_s, total_s = time.monotonic() + _BACKGROUND_MAX_S, -1.0
        while self._meter[_TOTAL] - total_s > _IDLE_SHARE * _QUIET_S:
            if time.monotonic() > until_s:
                raise BenchError(f"the leader was still busy after {_BACKGROUND_MAX_S:.0f} s")
            total_s = self._meter[_TOTAL]
            time.sleep(_QUIET_S)

    def longest_step_s(self) -> float:
        """Of those since the last call, and of the work in the background that they have caused."""
        self.settle()
        longest_s, self._meter[_LONGEST] = self._meter[_LONGEST], 0.0
        return float(longest_s)


@contextlib.contextmanager
def leading(home: Path) -> Iterator[Leader]:
    """A new cluster of one node in `home`. Raises BenchError, ClientError."""
    plan = local_plan.plan(home, 1)
    with contextlib.ExitStack() as founding:
        cluster = LocalCluster(plan, None, lambda _: None)
        founding.callback(cluster.stop)
        cluster.start()
    context, node = multiprocessing.get_context("spawn"), plan.nodes[0]
    meter = context.RawArray("d", 2)
    process = context.Process(target=_serve, args=(plan.data(node), plan.log(node), meter))
    process.start()
    try:
        wait_until(lambda: meter[_TOTAL] > 0, "the server did not start", plan.log(node))
        yield Leader(plan, meter)
    finally:
        process.kill()
        process.join()


def _serve(data: Path, log: Path, meter: Any) -> None:
    start = Server.start

    def tick(before_s: float) -> None:
        meter[_TOTAL] = now_s = time.thread_time()
        meter[_LONGEST] = max(meter[_LONGEST], now_s - before_s)
        asyncio.get_running_loop().call_later(0.001, tick, now_s)

    async def metered(server: Server) -> Any:
        ready = await start(server)
        tick(time.thread_time())
        return ready

    os.dup2(os.open(log, os.O_WRONLY | os.O_APPEND), sys.stderr.fileno())
    sys.argv = ["keelfs", "server", "--data", str(data), "--session-ttl", "1h", "--delete-delay", "0s", "--backup-check", "0"]
    with mock.patch.object(Server, "start", metered):
        main()
