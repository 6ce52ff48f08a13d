"""A set of background tasks."""

from __future__ import annotations

import asyncio

import pytest

from keelfs.base.tasks import BackgroundTasks, SharedTasks, run_together


async def _fail() -> None:
    raise ValueError("boom")


async def test_a_failure_is_logged_and_cancels_no_other_task(caplog: pytest.LogCaptureFixture) -> None:
    tasks = BackgroundTasks()
    other = tasks.start(asyncio.Event().wait())
    await asyncio.wait([tasks.start(_fail(), "the chore")])
    assert list(tasks) == [other]
    assert "the chore" in caplog.text
    assert "ValueError: boom" in caplog.text
    await tasks.close()


async def test_the_failure_of_an_awaited_task_is_left_to_its_caller(caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(ValueError, match="boom"):
        await BackgroundTasks(awaited=True).start(_fail())
    assert not caplog.records


async def test_close_returns_when_the_tasks_have_cleaned_up(caplog: pytest.LogCaptureFixture) -> None:
    tasks, begun, cleaned = BackgroundTasks(), asyncio.Event(), []

    async def work() -> None:
        try:
            begun.set()
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            cleaned.append(True)

    tasks.start(work())
    await begun.wait()
    await tasks.close()
    assert (cleaned, len(tasks), caplog.records) == ([True], 0, [])


async def test_waiting_for_background_tasks_includes_those_started_during_the_wait() -> None:
    tasks, generations = BackgroundTasks(), []

    async def spawn() -> None:
        generations.append(True)
        if len(generations) < 20:
            tasks.start(spawn())

    tasks.start(spawn())
    await tasks.wait()
    assert len(generations) == 20


async def test_cancelling_a_wait_cancels_no_task() -> None:
    tasks = BackgroundTasks()
    task = tasks.start(asyncio.Event().wait())
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(tasks.wait(), 0.01)
    assert not task.done()
    await tasks.close()


async def test_a_finished_task_does_not_count_as_busy() -> None:
    tasks, busy_states = BackgroundTasks(), []

    async def work() -> None:
        busy_states.append(tasks.is_busy)
        asyncio.get_running_loop().call_soon(lambda: busy_states.append(tasks.is_busy))  # before the task is removed

    await tasks.start(work())
    assert busy_states == [True, False]


async def test_tasks_that_run_together_are_cancelled_when_one_of_them_fails() -> None:
    unresolved: asyncio.Future[None] = asyncio.Future()
    with pytest.raises(ValueError, match="boom"):
        await run_together([asyncio.wait_for(unresolved, None), _fail()])
    assert unresolved.cancelled()


async def test_a_shared_task_frees_its_key_however_it_ends(caplog: pytest.LogCaptureFixture) -> None:
    tasks: SharedTasks[str, None] = SharedTasks()
    tasks.start("fails", _fail())
    tasks.start("succeeds", asyncio.sleep(0))
    tasks.start("never starts", asyncio.sleep(0)).cancel()
    await asyncio.wait(tasks.values())
    assert not tasks
    assert not caplog.records
