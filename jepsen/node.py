"""A node with several Raft groups: all processes in its network namespace. The first group's server starts the others.

The harness runs that server as `python -m jepsen.node FOLDER MODULE ... server ...`. It then starts the others with the same
clock and the same defect, and starts none for which FOLDER has a file (`held_down`).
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
from keelfs.core.cluster.catalog import FIRST

SERVER: Final = "server"
_LOOK_S: Final = 0.05


def held_down(folder: Path, group: int) -> Path:
    """While this file exists, no node starts the server of this further group."""
    return folder / f"group{group}.down"


def _group_in(words: Sequence[str]) -> int:
    return int(words[words.index("--group") + 1]) if "--group" in words else FIRST


class Node(Program):
    """Signals hit all processes, except SIGTERM: the first group's server passes that on. `namespace`: its file."""

    def __init__(
        self, arguments: Sequence[object], log: Path, *, prefix: Sequence[str], module: Sequence[str], namespace: str
    ) -> None:
        super().__init__(arguments, log, prefix=prefix, module=module)
        self._namespace = namespace
        self._dying: list[int] = []  # descriptors of processes

    def servers(self) -> Mapping[int, int]:
        """The Raft group of each server process, by its id."""
        found: dict[int, int] = {}
        own = os.stat(self._namespace)
        for folder in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):  # it has ended
                if os.path.samestat(own, os.stat(folder / "ns/net")):
                    words = os.fsdecode((folder / "cmdline").read_bytes()).split("\0")
                    found |= {int(folder.name): _group_in(words)} if SERVER in words else {}
        return found

    def tell(self, number: signal.Signals) -> None:
        super().tell(number)  # first, so that it starts no other
        if number is not signal.SIGTERM:
            self._signal(list(self.servers()), number)

    def tell_group(self, group: int, number: signal.Signals) -> list[int]:
        """Signal the server of one group, and return its process ids. After SIGKILL, they have ended."""
        pids = [pid for pid, own in self.servers().items() if own == group]
        self._signal(pids, number)
        self._await_dying()
        return pids

    def _signal(self, pids: Sequence[int], number: signal.Signals) -> None:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                self._dying += [os.pidfd_open(pid)] if number is signal.SIGKILL else []
                os.kill(pid, number)

    def _await_dying(self) -> None:
        while self._dying:
            poll = select.poll()
            poll.register(fd := self._dying.pop())
            has_ended = poll.poll(END_S * 1000)
            os.close(fd)
            if not has_ended:
                raise ProgramError(f"a process of {self} does not end; see {self.log}")

    def wait(self) -> int:
        self._await_dying()
        return super().wait()

    @property
    def stopped(self) -> bool:
        return super().stopped and all(map(is_stopped, self.servers()))


def main() -> None:
    """The module, with its own arguments."""
    from keelfs.admin.node import group_process
    from keelfs.base import background
    from keelfs.base.retry import RetryPolicy

    folder, module, *words = sys.argv[1:]
    wrappers = sys.orig_argv[: sys.orig_argv.index(SERVER)]

    def start(command: list[str], **options: Any) -> subprocess.Popen[bytes]:
        while held_down(Path(folder), _group_in(command)).exists():
            time.sleep(_LOOK_S)
        return subprocess.Popen([*wrappers, *command[command.index(SERVER) :]], **options)

    mock.patch.object(background, "subprocess", SimpleNamespace(Popen=start, DEVNULL=subprocess.DEVNULL)).start()
    # Otherwise a server that is killed often stays down for half a minute.
    mock.patch.object(group_process, "_RESTART", RetryPolicy(0.5, 1.0)).start()
    sys.argv = [module, *words]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
