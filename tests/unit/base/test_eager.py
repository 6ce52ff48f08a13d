"""Eagerly started coroutines behave like tasks when they have to wait."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest

import keelfs
from keelfs.base import eager
from keelfs.fuseclient.kernel.nodes import NodeTable
from keelfs.fuseclient.kernel.notify import KernelNotifier

NEED_A_TASK = ("current_task", "timeout", "timeout_at", "wait_for", "TaskGroup")
RUN_OPERATIONS = ("api", "base", "client", "fsspec", "fuseclient", "objects", "protocol")


async def value_of(future: asyncio.Future[int]) -> int:
    return await future


def waiting_for(future: asyncio.Future[int]) -> asyncio.Task[int]:
    task = eager.start(value_of(future))
    assert isinstance(task, asyncio.Task)
    return task


async def test_a_coroutine_that_never_waits_gets_no_task() -> None:
    answered: asyncio.Future[int] = asyncio.Future()
    answered.set_result(7)
    assert eager.start(value_of(answered)) == 7
    refused: asyncio.Future[int] = asyncio.Future()
    refused.set_exception(KeyError())
    with pytest.raises(KeyError):
        eager.start(value_of(refused))


@pytest.mark.parametrize("turns", [0, 1, 2])
async def test_several_coroutines_can_wait_for_one_future(turns: int) -> None:
    future: asyncio.Future[int] = asyncio.Future()
    tasks = [asyncio.create_task(value_of(future)), waiting_for(future), waiting_for(future)]
    for _ in range(turns):
        await asyncio.sleep(0)
    future.set_result(7)
    assert await asyncio.gather(*tasks) == [7, 7, 7]


@pytest.mark.parametrize("turns", [0, 1])
async def test_a_cancellation_reaches_the_coroutine_and_its_future(turns: int) -> None:
    future: asyncio.Future[str] = asyncio.Future()

    async def cleans_up() -> str:
        try:
            return await future
        except asyncio.CancelledError:
            return await asyncio.sleep(0, "cleaned up")

    task = eager.start(cleans_up())
    assert isinstance(task, asyncio.Task)
    for _ in range(turns):
        await asyncio.sleep(0)
    task.cancel()
    assert await task == "cleaned up"
    assert future.cancelled()


async def test_a_shielded_coroutine_outlives_its_caller() -> None:
    future: asyncio.Future[int] = asyncio.Future()
    ended = asyncio.Event()

    async def commit() -> None:
        await future
        ended.set()

    caller = asyncio.create_task(eager.shielded(commit()))
    await asyncio.sleep(0)
    caller.cancel()
    await asyncio.wait([caller])
    future.set_result(7)
    async with asyncio.timeout(60):
        await ended.wait()


def _uses_of_the_task(*folders: Path) -> list[str]:
    """Return ruff's findings for APIs that need a current task.

    The bans are passed on the command line, because those in pyproject.toml apply to all folders.
    """
    names = [*(f"asyncio.{name}" for name in NEED_A_TASK), "keelfs.base.events"]
    bans = ", ".join(f'"{name}".msg = "see keelfs/base/eager.py"' for name in names)
    options = ["--isolated", "--no-cache", "--quiet", "--exit-zero", "--select=TID251", "--output-format=concise"]
    table = f"--config=lint.flake8-tidy-imports.banned-api = {{{bans}}}"
    command = [sys.executable, "-m", "ruff", "check", *options, table, *folders]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()


@pytest.mark.full
def test_file_system_operations_do_not_need_a_current_task() -> None:
    """A line that no operation reaches can be exempted with `noqa: TID251` and a reason."""
    top = Path(keelfs.__file__).parent
    assert _uses_of_the_task(*((top / name).resolve(strict=True) for name in RUN_OPERATIONS)) == []


def test_the_lint_for_task_apis_sees_through_import_aliases(tmp_path: Path) -> None:
    (tmp_path / "operation.py").write_text("import asyncio as aio\nfrom asyncio import wait_for\naio.timeout(1)\n")
    assert len(_uses_of_the_task(tmp_path)) == 2


async def test_an_eagerly_started_coroutine_can_wait_for_kernel_notifications() -> None:
    written = threading.Event()
    # The event loop itself writes only notifications that never block.
    channel = Mock(send=lambda message: threading.current_thread() is threading.main_thread() or written.wait())
    with contextlib.closing(KernelNotifier(channel, NodeTable(1), None)) as kernel:
        kernel.start(expires_names=True)
        kernel.invalidate_entry(1, b"name")
        started: asyncio.Queue[asyncio.Task[None]] = asyncio.Queue()
        asyncio.get_running_loop().call_soon(lambda: started.put_nowait(eager.start(kernel.cleared([1]))))
        waiting = await asyncio.wait_for(started.get(), 10)
        written.set()
        await waiting
