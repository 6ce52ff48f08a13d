"""Child processes of the server: their output and exit status. Starting one must not run the server's fork handlers."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import pytest
import uvloop

from keelfs.metaserver import child_process, server
from keelfs.metaserver.config import ServerConfig
from tests.kit.waiting import until


async def test_a_child_process_reports_its_output_last_error_and_exit_code() -> None:
    text = "import sys; print('a' * 100_000, end=''); print('one\\ntwo', file=sys.stderr); sys.exit(3)"
    async with child_process.running([sys.executable, "-c", text], piped=True) as process:
        output = b""
        while piece := await process.read(1 << 16):
            output += piece
        assert output == b"a" * 100_000
        assert await process.last_error_line() == "two"
        assert await process.wait() == 3
        assert await process.wait() == 3


async def test_a_child_process_is_killed_and_reaped_when_its_context_exits() -> None:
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


async def test_starting_a_missing_program_raises_file_not_found() -> None:
    with pytest.raises(FileNotFoundError):
        async with child_process.running(["/no/such/program"]):
            pass


def test_starting_a_child_process_runs_no_fork_handlers(tmp_path: Path) -> None:
    """Regression: a mirror's server hung forever, because the forked child blocked in a library's fork handler
    before its exec.
    """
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
            started.append(process._process)
            asyncio.current_task().cancel()

    await asyncio.wait([asyncio.create_task(leave_while_cancelled())])
    assert (started[0].stdout.closed, started[0].stderr.closed) == (True, True)
    await until(lambda: started[0].returncode == -9)


@pytest.mark.parametrize("exists", [False, True])
async def test_a_python_that_cannot_be_run_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, exists: bool) -> None:
    """Regression: a mirror that could not start its copying process blamed its data directory."""
    monkeypatch.setattr(sys, "executable", str(python := tmp_path / "python"))
    if exists:
        python.touch()
    with pytest.raises((FileNotFoundError, PermissionError)) as failure:
        async with child_process.running([sys.executable]):
            pass
    assert str(server._explain(failure.value, ServerConfig(data_dir=tmp_path))).startswith(f"cannot run {python}: ")
