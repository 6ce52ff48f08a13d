"""Threads for an event loop: results, limits, cancellation, and threads that hang or cannot start."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
import threading
import weakref
from collections.abc import Iterator

import pytest

from keelfs.base.workers import Workers
from tests.kit.waiting import DEADLINE_S, until


@contextlib.contextmanager
def running(threads_max: int) -> Iterator[Workers]:
    workers = Workers("tested", threads_max)
    try:
        yield workers
    finally:
        workers.close()
        workers.join()


async def test_workers_return_results_and_raise_errors() -> None:
    with running(1) as workers:
        workers.send(int, "only logged")
        with pytest.raises(ValueError, match="raised"):
            await workers.run(int, "raised")
        assert await workers.run(divmod, 7, 2) == (3, 1)
    with pytest.raises(RuntimeError, match="stopped"):
        workers.send(print)


@pytest.mark.parametrize("kind", [StopIteration, BaseException])
async def test_unusual_exceptions_do_not_kill_a_worker_thread(kind: type[BaseException]) -> None:
    def fail() -> None:
        raise kind

    with running(1) as workers:
        failing, other = workers.run(fail), workers.run(int, "7")
    await until(lambda: failing.done() and other.done())
    assert (type(failing.exception().__cause__), other.result()) == (kind, 7)


def test_a_call_may_outlive_its_loop_and_leaks_no_descriptor() -> None:
    async def begin() -> None:
        workers.run(lambda: (gate.wait(), calls.append("late")))

    gate, calls, before = threading.Event(), [], set(os.listdir("/proc/self/fd"))
    with running(1) as workers:
        asyncio.run(begin())
        gate.set()
    assert calls == ["late"]
    assert not [fd for fd in set(os.listdir("/proc/self/fd")) - before if "eventfd" in os.path.realpath(f"/proc/self/fd/{fd}")]


async def test_calls_run_in_parallel_up_to_the_limit() -> None:
    barrier = threading.Barrier(3, timeout=DEADLINE_S)

    def meet() -> int:
        barrier.wait()
        return threading.get_ident()

    with running(3) as workers:
        await workers.run(int)  # an idle thread must count only once
        assert len(set(await asyncio.gather(*(workers.run(meet) for _ in range(9))))) == 3


async def test_close_runs_the_queued_calls_but_skips_cancelled_ones() -> None:
    gate, calls = threading.Event(), []
    with running(1) as workers:
        workers.send(gate.wait)
        workers.run(calls.append, "cancelled").cancel()
        workers.send(calls.append, "queued")
        workers.close()
        gate.set()
    assert calls == ["queued"]


async def test_an_idle_thread_keeps_no_buffer() -> None:
    with running(1) as workers:
        view = memoryview(b"data")
        reference = weakref.ref(view)
        await workers.run(lambda data: data, view)
        del view
        await until(lambda: reference() is None)


async def test_a_call_runs_inline_if_no_thread_can_start(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with running(2) as workers, monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        assert await workers.run(threading.get_ident) == threading.get_ident()


def test_a_hanging_thread_does_not_prevent_process_exit() -> None:
    script = "import threading; from keelfs.base.workers import Workers; Workers('hung', 1).send(threading.Event().wait)"
    subprocess.run([sys.executable, "-c", script], check=True, timeout=DEADLINE_S)
