"""Coroutines that are started at once behave like tasks when they have to wait."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path

import pytest

from keelfs.base import eager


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
async def test_several_wait_for_one_future(turns: int) -> None:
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


def test_operations_do_not_depend_on_their_task() -> None:
    """The driver starts every operation without one. Use `asyncio.wait` for a timeout."""
    package = Path(eager.__file__).parent
    needs_task = re.compile(r"asyncio\.(timeout|timeout_at|current_task|TaskGroup)\(")
    found = {path.relative_to(package).as_posix() for path in package.rglob("*.py") if needs_task.search(path.read_text())}
    outside_operations = {"kernel/loop.py", "session/meta_stream.py", "statistics/endpoint.py", "pyfuse3_driver.py"}
    outside_operations |= {"group/membership.py", "group/rights.py"}  # they serve other members, in the listener's tasks
    outside_operations.add("group/digests.py")  # it asks in a task of its own, which readers share
    assert found <= outside_operations
