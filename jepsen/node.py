"""A node with several Raft groups. It consists of all server processes in its network namespace.

The first group's server starts the others. The harness runs it as `python -m jepsen.node FOLDER MODULE ... server ...`, so that
the others get the same fake clock and the same defect. A marker file in FOLDER keeps a group's server from starting
(`down_marker`).
"""

from __future__ import annotations

import contextlib
import os
import runpy
import select
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final
from unittest import mock

from jepsen.programs import END_S, Program, ProgramError, is_stopped
from keelfs.base.pidfd import pidfd_open
from keelfs.core.cluster.catalog import FIRST

SERVER: Final = "server"
_POLL_S: Final = 0.05


def down_marker(folder: Path, group: int) -> Path:
    """Return the path of the marker file that keeps all nodes from starting this additional group's server."""
    return folder / f"group{group}.down"


def _group_in(arguments: Sequence[str]) -> int:
    return int(arguments[arguments.index("--group") + 1]) if "--group" in arguments else FIRST


class Node(Program):
    """The server processes in the network namespace at the path `namespace`.

    Signals go to all processes. The exception is SIGTERM, which the first group's server forwards itself.
    """

    def __init__(
        self, arguments: Sequence[object], log: Path, *, prefix: Sequence[str], module: Sequence[str], namespace: str
    ) -> None:
        super().__init__(arguments, log, prefix=prefix, module=module)
        self._namespace = namespace
        self._dying: list[int] = []  # pidfds of killed processes

    def servers(self) -> Mapping[int, int]:
        """Return the Raft group of each server process, by process ID."""
        groups: dict[int, int] = {}
        namespace = os.stat(self._namespace)
        for folder in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):  # the process has exited
                if os.path.samestat(namespace, os.stat(folder / "ns/net")):
                    arguments = os.fsdecode((folder / "cmdline").read_bytes()).split("\0")
                    if SERVER in arguments:
                        groups[int(folder.name)] = _group_in(arguments)
        return groups

    def send_signal(self, number: signal.Signals) -> None:
        super().send_signal(number)  # the parent first, so that it cannot restart the others
        if number is not signal.SIGTERM:
            self._signal(list(self.servers()), number)

    def signal_group(self, group: int, number: signal.Signals) -> list[int]:
        """Signal one group's server, and return its process IDs. After SIGKILL, wait until they have exited."""
        pids = [pid for pid, server_group in self.servers().items() if server_group == group]
        self._signal(pids, number)
        self._await_dying()
        return pids

    def _signal(self, pids: Sequence[int], number: signal.Signals) -> None:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                self._dying += [pidfd_open(pid)] if number is signal.SIGKILL else []
                os.kill(pid, number)

    def _await_dying(self) -> None:
        while self._dying:
            poll = select.poll()
            poll.register(fd := self._dying.pop())
            has_ended = poll.poll(END_S * 1000)
            os.close(fd)
            if not has_ended:
                raise ProgramError(f"a process of {self} did not exit; see {self.log}")

    def wait(self) -> int:
        self._await_dying()
        return super().wait()

    @property
    def stopped(self) -> bool:
        return super().stopped and all(map(is_stopped, self.servers()))


def main() -> None:
    """Patch how the servers of additional groups are started, and run MODULE with the remaining arguments."""
    from keelfs.admin.node import group_process
    from keelfs.base import background
    from keelfs.base.retry import RetryPolicy

    folder, module, *arguments = sys.argv[1:]
    wrappers = sys.orig_argv[: sys.orig_argv.index(SERVER)]

    def start(command: list[str], **options: Any) -> subprocess.Popen[bytes]:
        while down_marker(Path(folder), _group_in(command)).exists():
            time.sleep(_POLL_S)
        return subprocess.Popen([*wrappers, *command[command.index(SERVER) :]], **options)

    mock.patch.object(background, "subprocess", SimpleNamespace(Popen=start, DEVNULL=subprocess.DEVNULL)).start()
    # Otherwise a server that is killed often stays down for half a minute.
    mock.patch.object(group_process, "_RESTART", RetryPolicy(0.5, 1.0)).start()
    sys.argv = [module, *arguments]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
