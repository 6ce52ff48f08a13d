"""One long-running `keelfs` command that the harness, or a test, starts, stops and breaks."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from jepsen.errors import HarnessError

KEELFS: Final = ("-m", "keelfs")
END_S: Final = 60.0
_READY: Final = b"ready\n"
_SHOWN_CHARS: Final = 2000


class ProgramError(HarnessError):
    """It did not start, or does not end."""


def is_stopped(pid: int) -> bool:
    """Whether the process exists, and stands still."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"
    return False


class Program:
    """`prefix`: words in front, of a program that ends by running the rest in its place. `module`: what Python runs."""

    def __init__(
        self,
        arguments: Sequence[object],
        log: Path,
        *,
        prefix: Sequence[str] = (),
        module: Sequence[str] = KEELFS,
        env: Mapping[str, str] | None = None,
    ) -> None:
        self.arguments = [str(argument) for argument in arguments]
        self.log = log
        self.prefix = tuple(prefix)
        self._module = tuple(module)
        self.env = {**os.environ, **(env or {})}
        self._child: subprocess.Popen[bytes] | None = None

    @property
    def runs(self) -> bool:
        return self._child is not None and self._child.poll() is None

    @property
    def pid(self) -> int:
        """Of the last one that was started."""
        assert self._child is not None
        return self._child.pid

    @property
    def stopped(self) -> bool:
        """Whether it stands still (SIGSTOP)."""
        return self.runs and is_stopped(self.pid)

    def start(self) -> None:
        """Ready on return. Raises ProgramError with the end of its log."""
        read_end, write_end = os.pipe()
        with open(self.log, "ab") as log:
            self._child = self._launch([*self.arguments, "--ready-fd", str(write_end)], log.fileno(), write_end)
        os.close(write_end)
        with os.fdopen(read_end, "rb") as pipe:
            answer = pipe.read()
        if answer != _READY:
            self.wait()  # it has said why, and ends
            said = self.log.read_text(errors="replace")[-_SHOWN_CHARS:]
            raise ProgramError(f"{self}: {answer.decode(errors='replace')}; {self.log}: {said}")

    def _launch(self, arguments: Sequence[str], log: int, ready: int) -> subprocess.Popen[bytes]:
        """A process in a session of its own that writes to `log`, and has `ready` open under the same number."""
        return subprocess.Popen(
            [*self.prefix, sys.executable, *self._module, *arguments],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=[ready],
            env=self.env,
            start_new_session=True,
        )

    def tell(self, number: signal.Signals) -> None:
        """A signal, if it runs."""
        if self._child is not None and self._child.poll() is None:
            self._child.send_signal(number)

    def kill(self) -> None:
        """What a crash looks like to everybody else."""
        self.tell(signal.SIGKILL)
        self.wait()

    def wait(self) -> int:
        """Until it has ended; its exit code. Raises ProgramError."""
        if self._child is None:
            return 0
        try:
            return self._child.wait(END_S)
        except subprocess.TimeoutExpired as error:
            raise ProgramError(f"{self} does not end; see {self.log}") from error

    def stop(self) -> int:
        """Politely, and by force when that takes too long; the exit code."""
        self.tell(signal.SIGCONT)
        self.tell(signal.SIGTERM)
        with contextlib.suppress(ProgramError):
            return self.wait()
        self.kill()
        return -signal.SIGKILL

    def __str__(self) -> str:
        return f"keelfs {' '.join(self.arguments)}"


def start_all(programs: Collection[Program]) -> None:
    """At the same time. Raises ProgramError."""
    with ThreadPoolExecutor(max(1, len(programs)), "start") as pool:
        list(pool.map(Program.start, programs))
