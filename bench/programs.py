"""Runs external programs for benchmarks. A failure raises BenchError with the program's output."""

from __future__ import annotations

import socket
import subprocess
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

_START_TIMEOUT_S = 60.0
_STOP_TIMEOUT_S = 10.0
_SHOWN_CHARS = 500


class BenchError(Exception):
    """The benchmark cannot go on; the message says why and what to do."""


def run(command: Sequence[str], allowed: int = 0) -> str:
    """Run a program and return its output. Raises BenchError unless its exit code is 0 or `allowed`."""
    try:
        process = subprocess.run(command, capture_output=True, text=True, check=False)
    except FileNotFoundError as error:
        raise BenchError(f"{error.filename} is not installed") from error
    if process.returncode not in (0, allowed):
        raise BenchError(f"{' '.join(command[:3])} failed: {(process.stderr or process.stdout).strip()[-_SHOWN_CHARS:]}")
    return process.stdout


def spawn(command: Sequence[str], log: Path) -> subprocess.Popen[bytes]:
    """Start a program in the background, with its output appended to `log`."""
    with open(log, "ab") as output:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True)


def stop(children: Sequence[subprocess.Popen[bytes]]) -> None:
    """Terminate the processes in reverse order, and kill any that do not exit in time."""
    for child in reversed(children):
        child.terminate()
        try:
            child.wait(_STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            child.kill()
            child.wait()


def wait_until(condition: Callable[[], bool], failure: str, log: Path) -> None:
    """Poll until `condition()` is true. On timeout, raise BenchError with the end of the log."""
    deadline = time.monotonic() + _START_TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise BenchError(f"{failure}: {log.read_text(errors='replace')[-_SHOWN_CHARS:]}")
        time.sleep(0.05)


def is_listening(port: int) -> bool:
    """Return whether this local port accepts connections."""
    try:
        with socket.create_connection(("127.0.0.1", port), timeout=0.2):
            return True
    except OSError:
        return False


def interleaved(names: Sequence[str], rounds: int) -> Iterable[tuple[int, str]]:
    """Yield (round, name) for each name in each round. The order rotates, to spread the effect of leftover disk activity."""
    for number in range(rounds):
        first = number % len(names) if names else 0
        for name in (*names[first:], *names[:first]):
            yield number, name
