"""Runs each call of child.py in a separate process, with a timeout."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
import sys
from collections.abc import Callable
from typing import Any, Final

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.tasks import BackgroundTasks
from keelfs.csi.node import child

LIMIT_S: Final = 20.0

_running = BackgroundTasks(awaited=True)


class ChildCall:
    """A call in progress. Its process is killed after `limit_s`, but cannot exit until the mount has answered its request."""

    def __init__(self, function: Callable[..., Any], *arguments: object, limit_s: float = LIMIT_S) -> None:
        self._limit_s = limit_s
        self._task = _running.start(self._run(function.__name__, json.dumps(arguments, default=str)))

    @property
    def has_ended(self) -> bool:
        return self._task.done()

    async def result(self) -> Any:
        """Wait for the call's result. Raises ClientError with the call's errno, or with ETIMEDOUT after the timeout."""
        await asyncio.wait([self._task], timeout=self._limit_s)
        answer = self._task.result() if self._task.done() else {}
        if "result" in answer:
            return answer["result"]
        message = answer.get("error", f"the mount did not answer within {self._limit_s:g} s")
        code = answer.get("errno", errno.ETIMEDOUT)
        raise ClientError(message, errno=code, exit_code=ExitCode.NO_VOLUME if code == errno.ENOENT else ExitCode.UNAVAILABLE)

    async def _run(self, name: str, arguments: str) -> Any:
        pipe, devnull = asyncio.subprocess.PIPE, asyncio.subprocess.DEVNULL
        try:
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-I", "-S", child.__file__, name, arguments, stdin=devnull, stdout=pipe, stderr=devnull
            )
        except OSError as error:
            return {"errno": errno.EAGAIN, "error": f"the driver cannot start a process: {error.strerror}"}

        def kill() -> None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()

        timer = asyncio.get_running_loop().call_later(self._limit_s, kill)
        try:
            return json.loads((await process.communicate())[0] or "{}")
        finally:
            timer.cancel()
            kill()
