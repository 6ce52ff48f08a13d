"""Starts `keelfs` processes without loading the program anew each time.

A helper process imports everything once and forks for each command. The child does what `keelfs ...` does: the same main(),
with its own environment, streams, session and exit code. Loading the program takes a second of CPU time, a fork some
milliseconds, and the tests start thousands of processes.

    python -m tests.zygote FD       the helper: each message on this socket is a command with its streams
"""

from __future__ import annotations

import contextlib
import functools
import gc
import importlib
import json
import os
import pkgutil
import select
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NoReturn

from jepsen.network import enter

COMMAND_S: Final = 600.0
_REQUEST_BYTES: Final = 128 << 10
_NUMBER: Final = struct.Struct("i")
#: Modules and packages that most commands, servers or mounts import only when they run.
_ON_DEMAND: Final = (
    *("keelfs.admin.backup", "keelfs.admin.fsck", "keelfs.admin.node", "keelfs.admin.stores", "keelfs.admin.volume"),
    *("keelfs.client.group", "keelfs.objects", "keelfs.raft.cluster"),
    *("cryptography.hazmat.backends.openssl.backend", "encodings.idna", "grpc._channel", "rich.status", "structlog.stdlib"),
)


class Child:
    """As much of subprocess.Popen as a test needs. The helper reports the process number, and at its end the exit code."""

    def __init__(self, arguments: Sequence[str], reports: int) -> None:
        self.args = arguments
        self.returncode: int | None = None
        self._reports = open(reports, "rb", buffering=0)  # noqa: SIM115 - closed at the end of the process
        (self.pid,) = _NUMBER.unpack(self._reports.read(_NUMBER.size))

    def __del__(self) -> None:
        """A test that failed has not waited for it. The next one must not get the warning."""
        self._reports.close()

    def wait(self, timeout: float | None = None) -> int:
        """Raises subprocess.TimeoutExpired."""
        if self.returncode is None:
            if not select.select([self._reports], [], [], timeout)[0]:
                raise subprocess.TimeoutExpired(self.args, timeout or 0)
            with self._reports:
                (self.returncode,) = _NUMBER.unpack(self._reports.read(_NUMBER.size))
        return self.returncode

    def poll(self) -> int | None:
        try:
            return self.wait(0)
        except subprocess.TimeoutExpired:
            return None

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):  # it has just ended
                os.kill(self.pid, number)


class Zygote:
    """The test's end; any thread may use it."""

    def __init__(self) -> None:
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            self._helper = subprocess.Popen(
                [sys.executable, "-m", "tests.zygote", str(theirs.fileno())],
                cwd=Path(__file__).parent.parent,
                stdin=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
                start_new_session=True,
            )

    def start(
        self, arguments: Sequence[str], env: Mapping[str, str], network: str, streams: Sequence[int], *more: int
    ) -> Child:
        """`keelfs ARGUMENTS` in a session of its own. `network`: the file of a network namespace, "" for this one. `streams`:
        standard input, output and error; `more`: other descriptors that it has under the same numbers."""
        reports, theirs = os.pipe()
        request = {"arguments": arguments, "env": dict(env), "directory": os.getcwd(), "network": network, "more": more}
        try:
            socket.send_fds(self._socket, [json.dumps(request).encode()], [theirs, *streams, *more])
        finally:
            os.close(theirs)
        return Child(arguments, reports)

    def run(
        self, arguments: Sequence[str], env: Mapping[str, str], network: str, said: str
    ) -> subprocess.CompletedProcess[str]:
        """`keelfs ARGUMENTS` to its end, with `said` on standard input."""
        with tempfile.TemporaryFile() as stdin, tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as err:
            stdin.write(said.encode())
            stdin.seek(0)
            streams = [file.fileno() for file in (stdin, out, err)]
            code = self.start(arguments, env, network, streams).wait(COMMAND_S)
            texts = []
            for file in (out, err):
                file.seek(0)
                texts.append(file.read().decode("utf-8", "replace"))
        return subprocess.CompletedProcess(["keelfs", *arguments], code, *texts)

    def close(self) -> None:
        self._socket.close()
        self._helper.wait()


@functools.cache
def zygote() -> Zygote:
    """The one of this test run (tests/conftest.py closes it)."""
    return Zygote()


def serve(requests: socket.socket) -> None:
    """The helper, until the test's end of the socket is closed."""
    import keelfs.cli.main
    import keelfs.fuseclient.mount
    import keelfs.metaserver.server
    import keelfs.objects.s3

    assert all((keelfs.objects.s3, keelfs.fuseclient.mount, keelfs.metaserver.server, keelfs.cli.main.make_app()))
    for package in map(importlib.import_module, _ON_DEMAND):
        for found in pkgutil.iter_modules(getattr(package, "__path__", ()), f"{package.__name__}."):
            importlib.import_module(found.name)
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # attendants leave no zombies
    while True:
        request, fds, _, _ = socket.recv_fds(requests, _REQUEST_BYTES, 8)
        if not request:
            return
        if os.fork() == 0:
            requests.close()
            attend(json.loads(request), *fds)
        for fd in fds:
            os.close(fd)


def attend(request: dict[str, Any], reports: int, *fds: int) -> NoReturn:
    """Start the command, report its number, wait for its end, report its exit code."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    pid = os.fork()
    if pid == 0:
        os.close(reports)
        become(request, *fds)
        run_main()
    for fd in (0, 1, 2, *fds):
        os.close(fd)
    os.write(reports, _NUMBER.pack(pid))
    _, status = os.waitpid(pid, 0)
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # the test may have ended
    os.write(reports, _NUMBER.pack(os.waitstatus_to_exitcode(status)))
    os._exit(0)


def become(request: dict[str, Any], *fds: int) -> None:
    """Make this process look like one that was started with the request."""
    os.setsid()
    if request["network"]:
        with open(request["network"], "rb") as file:
            enter(file.fileno())
    os.chdir(request["directory"])
    os.environ.clear()
    os.environ.update(request["env"])
    sys.argv = ["keelfs", *request["arguments"]]
    wanted = (0, 1, 2, *request["more"])
    free = max(*wanted, *fds) + 1
    kept = [os.dup2(fd, free + at) for at, fd in enumerate(fds)]  # so that none takes the place of another
    for fd in fds:
        os.close(fd)
    for fd, number in zip(kept, wanted, strict=True):
        os.dup2(fd, number, inheritable=number <= 2)
        os.close(fd)


def run_main() -> NoReturn:
    """Run the command and exit as Python would, but without taking the program apart, which takes longer than most commands."""
    import keelfs.cli.main

    code: object = 1
    try:
        keelfs.cli.main.main()
    except SystemExit as done:
        code = done.code
    except BaseException:
        traceback.print_exc()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code if isinstance(code, int) else int(code is not None))


if __name__ == "__main__":
    with socket.socket(fileno=int(sys.argv[1])) as requests:
        serve(requests)
