"""Starts a long-running command in the background and waits until it is ready.

The parent runs the same command again in a new session (setsid(2)), and passes it a pipe with `--ready-fd`. When the child is
ready, it writes READY into the pipe, followed by any remarks for the user. If it fails, it writes the reason instead. In both
cases, the parent then returns.

A fork without exec would not be safe: the child of a process with gRPC or obstore threads would inherit locks that are never
released.
"""

from __future__ import annotations

import contextlib
import os
import socket
import stat
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import BinaryIO, Final

from keelfs.base.errors import ClientError, failing_as
from keelfs.base.exit_codes import ExitCode
from keelfs.base.local_files import ensure_directory, private

#: The command that starts a child interpreter. The child imports nothing from the working directory, and ignores PYTHONPATH if
#: this process does.
PYTHON: Final = (sys.executable, "-I" if sys.flags.isolated else "-P")
READY: Final = b"ready\n"
_FLAGS: Final = ("-d", "--background")
_MESSAGE_MAX: Final = 64 << 10


class ReadyPipe:
    """The child's end of the pipe. With a negative `fd` there is no pipe, and readiness is reported only to systemd."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def report_ready(self, remarks: Sequence[str] = ()) -> None:
        """Report that the command is ready. The parent prints `remarks`, which the user would miss in the child's log."""
        self._write(READY + "\n".join(remarks).encode("utf-8", "replace"))
        notify_ready()

    def fail(self, reason: str) -> None:
        """Report that the command failed."""
        self._write(reason.encode("utf-8", "surrogateescape"))

    def close(self) -> None:
        """Close the pipe without reporting. A forked process calls this, because its parent makes the report."""
        self._write(b"")

    def _write(self, data: bytes) -> None:
        if self._fd >= 0:
            with contextlib.suppress(ConnectionError):  # the parent has stopped waiting
                os.write(self._fd, data)
            os.close(self._fd)
            self._fd = -1


def notify_ready() -> None:
    """Report readiness to systemd, for units of Type=notify (sd_notify(3)). Errors are ignored: systemd then times out."""
    # Remove the variable, so that child processes cannot report on behalf of the service.
    notify_systemd(os.environ.pop("NOTIFY_SOCKET", ""), "READY=1")


def notify_systemd(path: str, message: str) -> None:
    """Send an sd_notify(3) message to the socket at `path`, unless `path` is empty."""
    if not path:
        return
    address = "\0" + path[1:] if path.startswith("@") else path
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as notify:
        notify.sendto(message.encode(), address)


def _open_log(path: Path) -> BinaryIO:
    """Open a log for appending, and make it private even if it exists: it names users' files."""
    file = open(path, "ab", opener=private)  # noqa: SIM115 - inherited by the child
    if stat.S_ISREG(os.fstat(file.fileno()).st_mode):
        with contextlib.suppress(OSError):  # it is another user's, or its file system has no modes
            os.fchmod(file.fileno(), 0o600)
    return file


def spawn(arguments: Sequence[str], log: Path | None, env: Mapping[str, str | None] | None = None) -> subprocess.Popen[bytes]:
    """Start `keelfs ARGUMENTS` in its own session, and wait until it is ready. Raises ClientError with the child's error.

    `env` is added to this process's environment. A value of None unsets a variable.
    """
    with failing_as(f"cannot write the log file {log}"):
        output = _open_log(log) if log is not None else None
    read_end, write_end = os.pipe()
    try:
        child = subprocess.Popen(
            [*PYTHON, "-m", "keelfs", *arguments, "--ready-fd", str(write_end)],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            pass_fds=[write_end],
            start_new_session=True,
            env={name: value for name, value in {**os.environ, **(env or {})}.items() if value is not None},
        )
    finally:
        os.close(write_end)
        if output is not None:
            output.close()
    with os.fdopen(read_end, "rb") as pipe:
        answer = pipe.read(_MESSAGE_MAX)
    if answer.startswith(READY):
        for remark in answer.removeprefix(READY).decode("utf-8", "replace").splitlines():
            # Imported late, because a mount's holder imports this module and must stay small.
            from keelfs.base.console import say

            say(remark)
        return child
    code = child.wait()
    reason = answer.decode("utf-8", "replace") or f"it ended with exit code {code}" + (f"; see {log}" if log else "")
    raise ClientError(reason, exit_code=code or ExitCode.FAILURE)


def start_in_background(arguments: Sequence[str], log: Path, env: Mapping[str, str | None] | None = None) -> int:
    """Start the same command without its background flag; returns the process ID."""
    with failing_as(f"cannot create {log.parent}"):
        ensure_directory(log.parent, 0o755)
    child_arguments = [argument for argument in arguments if argument not in _FLAGS]
    child = spawn(child_arguments, log, env)
    child.returncode = 0  # the child outlives this process, so silence the warning of Popen's destructor
    return child.pid
