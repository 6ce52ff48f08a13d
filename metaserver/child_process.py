"""Runs a program as a child process of the server.

It is started with subprocess.Popen, which does not copy this process (vfork). Under uvloop, asyncio does: the copy runs the
fork handlers of every library, including gRPC's, before it becomes the program, and the event loop waits for that. With other
threads running, such a copy can hang forever, and the server with it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import threading
from collections.abc import AsyncGenerator, Mapping, Sequence

from keelfs.base.pidfd import pidfd_open
from keelfs.metaserver.config import ServerConfig


class ChildProcess:
    """A running child process, created by `running`."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process

    async def read(self, most: int) -> bytes:
        """The next bytes that it writes, b"" at its end. For one whose output is `piped`."""
        assert self._process.stdout is not None
        await _readable(self._process.stdout.fileno())  # waiting in threads would use up the pool
        return self._process.stdout.read(most)

    async def complaint(self) -> str:
        """The last line that it wrote to stderr. For one whose output is `piped`, after its end."""
        assert self._process.stderr is not None
        said = (await asyncio.to_thread(self._process.stderr.read, 4096)).decode("utf-8", "replace").strip()
        return said.splitlines()[-1] if said else "?"

    async def wait(self) -> int:
        """Wait for the process to end, and return its exit code."""
        if self._process.returncode is None:
            pidfd = pidfd_open(self._process.pid)
            try:
                await _readable(pidfd)
            finally:
                os.close(pidfd)
        return self._process.wait()


async def _readable(fd: int) -> None:
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(fd, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(fd)


@contextlib.asynccontextmanager
async def running(
    command: Sequence[str], *, env: Mapping[str, str] | None = None, piped: bool = False
) -> AsyncGenerator[ChildProcess, None]:
    """Run the program inside this context, and kill it at the end. Raises OSError when it cannot be started."""
    process = _start(command, env, subprocess.PIPE if piped else None)
    child = ChildProcess(process)
    try:
        yield child
    finally:
        process.kill()
        try:
            await child.wait()
        finally:
            for pipe in (process.stdout, process.stderr):
                if pipe is not None:
                    pipe.close()
            if process.returncode is None:  # the wait was cancelled; a hanging disk can delay even a killed process
                threading.Thread(target=process.wait, name="keelfs-reaper", daemon=True).start()


def _start(command: Sequence[str], env: Mapping[str, str] | None, pipe: int | None) -> subprocess.Popen[bytes]:
    """Start a child process. This takes a millisecond or two, during which nothing else runs."""
    return subprocess.Popen(command, bufsize=0, env=env, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe)


def environment(config: ServerConfig) -> dict[str, str]:
    """The environment of a `keelfs` command: the server's own, which has the stores' credentials, and how to connect to the
    server."""
    variables = {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"}
    if config.tls is not None:
        for name, file in (("CA", config.tls.ca), ("CERT", config.tls.cert), ("KEY", config.tls.key)):
            variables[f"KEELFS_TLS_{name}"] = os.path.abspath(file)
    if config.insecure:
        variables["KEELFS_INSECURE"] = "true"
    return variables
