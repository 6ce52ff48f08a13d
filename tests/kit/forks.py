"""Runs a function in a forked copy of the test's process. tests/conftest.py keeps gRPC from starting threads in the copy."""

from __future__ import annotations

import gc
import json
import os
import traceback
import warnings
from collections.abc import Callable
from typing import Any, NoReturn


class Fork:
    """A child that calls `act` and exits. It never returns into pytest, and it prints the traceback of a failure."""

    def __init__(self, act: Callable[[], Any]) -> None:
        self._read_fd, write_fd = os.pipe()
        with warnings.catch_warnings():
            # Python warns about forking with threads, but the child runs none of their code.
            warnings.simplefilter("ignore", DeprecationWarning)
            self._pid = os.fork()
        if not self._pid:
            _run(act, write_fd)
        os.close(write_fd)

    def wait(self) -> tuple[int, Any]:
        """Wait for the child, and return its exit code and the result of `act`.

        The code is negative for a signal. The result is passed as JSON, and is None unless the code is 0.
        """
        with os.fdopen(self._read_fd, "rb") as pipe:
            answer = pipe.read()
        code = os.waitstatus_to_exitcode(os.waitpid(self._pid, 0)[1])
        return code, json.loads(answer) if code == 0 else None

    def result(self) -> Any:
        """Wait for the child, and return the result of `act`. Fails the test if the child failed."""
        code, answer = self.wait()
        assert code == 0, f"the forked child ended with code {code}; its traceback is on standard error"
        return answer


def _run(act: Callable[[], Any], write_fd: int) -> NoReturn:
    code = 1
    try:
        gc.freeze()  # finalizers of earlier tests' garbage would wait for threads that the child does not have
        answer = json.dumps(act())
        with os.fdopen(write_fd, "w") as pipe:
            pipe.write(answer)
        code = 0
    except BaseException:
        os.write(2, traceback.format_exc().encode(errors="replace"))  # sys.stderr may be a buffer in this process
    finally:
        os._exit(code)
