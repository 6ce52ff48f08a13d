"""Small processes that make all calls on a mount for the test, so that a hang or a crash fails only one script."""

from __future__ import annotations

import os
import pickle
import select
import subprocess
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from tests.system.fuse.file_io.comparison import Mismatch, Pair
from tests.system.fuse.file_io.differences import LACKS_VARIABLE

_DEADLINE_S: Final = 60
_ROOT: Final = Path(__file__).parents[4]

#: In a worker, the pair of each local directory in which a script has begun.
_PAIRS: Final[dict[Path, Pair]] = {}


class Worker:
    """A process that calls functions for the test. Leaving the context ends it."""

    def __init__(self) -> None:
        from tests.kit.needs import has  # a worker has no libraries

        command = [sys.executable, "-S", "-c", f"import {__name__} as workers; workers.serve()"]
        env = {**os.environ, LACKS_VARIABLE: " ".join(need for need in ("fuse-tmpfile", "fuse-7.34") if not has(need))}
        self._process = subprocess.Popen(command, cwd=_ROOT, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def __enter__(self) -> Worker:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.communicate(timeout=_DEADLINE_S)

    def start(self, function: Callable[..., Any], *arguments: Any, uid: int = 0) -> None:
        """Begin a call of a module's function as the user `uid`."""
        pickle.dump((function, arguments, uid), self._process.stdin)
        self._process.stdin.flush()

    def result(self) -> Any:
        """Wait for the call. Raises Mismatch as the function did, and AssertionError for any other failure."""
        assert select.select([self._process.stdout], [], [], _DEADLINE_S)[0], f"a call has hung for {_DEADLINE_S} s"
        assert self._process.stdout.peek(1), f"the worker has ended with code {self._process.wait()}"
        result = pickle.load(self._process.stdout)
        if isinstance(result, Exception):
            raise result
        return result

    def call(self, function: Callable[..., Any], *arguments: Any, uid: int = 0) -> Any:
        self.start(function, *arguments, uid=uid)
        return self.result()


def on_pair(ours: Path, local: Path, driver: str, method: str, *arguments: Any) -> Any:
    """Call a method of this worker's pair for two directories, and return the confirmed ranges."""
    if local not in _PAIRS:
        _PAIRS[local] = Pair(ours, local, driver)
    getattr(_PAIRS[local], method)(*arguments)
    return _PAIRS[local].confirmed


def drop_pairs() -> None:
    """Close what is left of all pairs, whatever state their mounts are in."""
    while _PAIRS:
        _PAIRS.popitem()[1].abandon()


def serve() -> None:
    os.setgroups([])
    while sys.stdin.buffer.peek(1):
        function, arguments, uid = pickle.load(sys.stdin.buffer)
        os.setresgid(uid, uid, 0)
        os.setresuid(uid, uid, 0)
        try:
            result = function(*arguments)
        except Mismatch as mismatch:
            result = mismatch
        except OSError:
            result = Mismatch(traceback.format_exc())
        except Exception:
            result = AssertionError(traceback.format_exc())
        os.setresuid(0, 0, 0)
        pickle.dump(result, sys.stdout.buffer)
        sys.stdout.buffer.flush()
