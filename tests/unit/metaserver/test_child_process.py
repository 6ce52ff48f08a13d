"""Programs beside the server: what they write, how they end, and that the server is not copied to start them."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import pytest
import uvloop

from keelfs.metaserver import child_process
from tests.kit.waiting import until


async def test_what_it_writes_and_how_it_ends() -> None:
    text = "import sys; print('a' * 100_000, end=''); print('one\\ntwo', file=sys.stderr); sys.exit(3)"
    async with child_process.running([sys.executable, "-c", text], piped=True) as process:
        found = b""
        while piece := await process.read(1 << 16):
            found += piece
        assert found == b"a" * 100_000
        assert await process.complaint() == "two"
        assert await process.wait() == 3
        assert await process.wait() == 3


async def test_it_is_gone_afterwards() -> None:
    waiting: asyncio.Task[int] | None = None
    others = _children()  # of fixtures that earlier tests have started
    async with child_process.running(["sleep", "1000"]) as process:
        waiting = asyncio.ensure_future(process.wait())
        [child] = _children() - others
        await asyncio.sleep(0)
        assert not waiting.done()
    assert await waiting == -9
    with pytest.raises(ProcessLookupError):
        os.kill(child, 0)


async def test_a_program_that_is_not_there_is_told() -> None:
    with pytest.raises(FileNotFoundError):
        async with child_process.running(["/no/such/program"]):
            pass


def test_nothing_of_this_process_runs_in_the_copy(tmp_path: Path) -> None:
    """A mirror's server stood still for ever: the copy that was to become the program waited in a library's fork handler."""
    trace = tmp_path / "trace"
    os.register_at_fork(after_in_child=trace.touch)

    async def work() -> int:
        async with child_process.running(["true"]) as process:
            return await process.wait()

    assert uvloop.run(work()) == 0  # the server's loop
    assert not trace.exists()


def _children() -> set[int]:
    return {int(pid) for pid in Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()}


async def test_a_cancellation_during_the_cleanup_leaves_no_pipe_and_no_zombie():
    started = []

    async def leave_while_cancelled():
        async with child_process.running(["sleep", "1000"], piped=True) as process:
            started.append(process._process)  # noqa: SLF001
            asyncio.current_task().cancel()

    await asyncio.wait([asyncio.create_task(leave_while_cancelled())])
    assert (started[0].stdout.closed, started[0].stderr.closed) == (True, True)
    await until(lambda: started[0].returncode == -9)
