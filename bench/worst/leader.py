"""A real server with TLS, which records its longest step.

A step is the CPU time of the serving thread between two turns of a timer of 1 ms. No client is answered during a step. CPU
time, unlike the time on a clock, hardly depends on what else the machine does. But the host of a virtual machine may pause a
core for up to 100 ms, and the guest counts that as CPU time. So a process with real-time priority shares the server's core, and
counts the pauses. That needs root; without it, no pause is seen.
"""

from __future__ import annotations

import asyncio
import contextlib
import multiprocessing
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple
from unittest import mock

from bench.programs import BenchError, run, wait_until
from keelfs.admin.node import local_plan
from keelfs.admin.node.supervisor import Supervisor
from keelfs.cli.main import main
from keelfs.metaserver.server import Server

_LONGEST, _UNPAUSED, _TOTAL, _PAUSES = range(4)
_PAUSE_S: Final = 0.015
_QUIET_S: Final = 0.25
_IDLE_SHARE: Final = 0.1  # of a core; the timer itself takes some
_BACKGROUND_MAX_S: Final = 600.0


class Steps(NamedTuple):
    """The longest step in which the core was not paused, and the longest of all."""

    unpaused_s: float
    longest_s: float


class Leader:
    def __init__(self, plan: local_plan.LocalPlan, meter: Any) -> None:
        self.plan = plan
        self.node = plan.nodes[0]
        self._meter = meter

    def url(self, volume: str) -> str:
        return f"keel://{self.node.listen}/{volume}"

    def keelfs(self, *words: str, allowed: int = 0) -> str:
        """Run a command as the administrator. Raises BenchError."""
        settings = [f"{name}={value}" for name, value in self.plan.client_env.items()]
        return run(["env", *settings, sys.executable, "-m", "keelfs", *words], allowed)

    def settle(self) -> None:
        """Wait until the work in the background has ended. Raises BenchError."""
        until_s, total_s = time.monotonic() + _BACKGROUND_MAX_S, -1.0
        while self._meter[_TOTAL] - total_s > _IDLE_SHARE * _QUIET_S:
            if time.monotonic() > until_s:
                raise BenchError(f"the leader was still busy after {_BACKGROUND_MAX_S:.0f} s")
            total_s = self._meter[_TOTAL]
            time.sleep(_QUIET_S)

    def steps(self) -> Steps:
        """Wait for background work to finish, and return the longest steps since the previous call."""
        self.settle()
        steps = Steps(self._meter[_UNPAUSED], self._meter[_LONGEST])
        self._meter[_UNPAUSED] = self._meter[_LONGEST] = 0.0
        return steps


@contextlib.contextmanager
def running_leader(home: Path) -> Iterator[Leader]:
    """Run a new, metered cluster of one node in `home`. Raises BenchError, ClientError."""
    plan = local_plan.make_cluster(home, 1)
    with contextlib.ExitStack() as founding:
        cluster = Supervisor(plan, None, lambda _: None)
        founding.callback(cluster.stop)
        cluster.start()
    context, node = multiprocessing.get_context("spawn"), plan.nodes[0]
    meter = context.RawArray("d", 4)
    process = context.Process(target=_serve, args=(plan.data(node), plan.log(node), meter))
    witness = context.Process(target=_count_pauses, args=(meter,))
    process.start()
    witness.start()
    try:
        wait_until(lambda: meter[_TOTAL] > 0, "the server did not start", plan.log(node))
        yield Leader(plan, meter)
    finally:
        for child in (process, witness):
            child.kill()
            child.join()


def _use_one_core() -> None:
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})


def _count_pauses(meter: Any) -> None:
    _use_one_core()
    with contextlib.suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
        before_s, parent = time.monotonic(), os.getppid()
        while os.getppid() == parent:
            time.sleep(0.002)
            now_s = time.monotonic()
            took_s = now_s - before_s
            before_s = now_s
            meter[_PAUSES] += took_s > _PAUSE_S


def _serve(data: Path, log: Path, meter: Any) -> None:
    start = Server.start

    def tick(before_s: float, pauses: float) -> None:
        meter[_TOTAL] = now_s = time.thread_time()
        meter[_LONGEST] = max(meter[_LONGEST], now_s - before_s)
        if meter[_PAUSES] == pauses:
            meter[_UNPAUSED] = max(meter[_UNPAUSED], now_s - before_s)
        asyncio.get_running_loop().call_later(0.001, tick, now_s, meter[_PAUSES])

    async def metered(server: Server) -> Any:
        ready = await start(server)
        _use_one_core()  # this thread only
        tick(time.thread_time(), 0)
        return ready

    os.dup2(os.open(log, os.O_WRONLY | os.O_APPEND), sys.stderr.fileno())
    sys.argv = ["keelfs", "server", "--data", str(data), "--session-ttl", "1h", "--delete-delay", "0s"]
    sys.argv += ["--rehearsal-interval", "0"]
    with mock.patch.object(Server, "start", metered):
        main()
