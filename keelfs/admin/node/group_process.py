"""The server process of one further Raft group on this node.

It has a session of its own, and outlives the first group's process unless that stops it. The next start adopts it: the lock of
its data directory names it. A server of another release, or with other options, is restarted instead.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import time
from typing import TYPE_CHECKING, Final

from keelfs import __version__
from keelfs.admin.node import group_directory, node_settings
from keelfs.admin.node.processes import confirmed_holder, end, holder
from keelfs.base.background import spawn
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ServerExitCode
from keelfs.base.log import get_logger
from keelfs.base.retry import Backoff, RetryPolicy
from keelfs.core.cluster.catalog import FIRST
from keelfs.metaserver.groups.addresses import shifted
from keelfs.protos.referral import PORTS

if TYPE_CHECKING:
    import subprocess
    from collections.abc import Sequence
    from pathlib import Path

    from keelfs.admin.node.node_settings import NodeSettings

_log = get_logger(__name__)

_RESTART: Final = RetryPolicy(1.0, 30.0, immediate=1)
_SETTLED_S: Final = 60.0  # a server that has run for this long restarts at once


def arguments_for(group: int, data: Path, first: NodeSettings, metrics: str, given: Sequence[str]) -> list[str]:
    """The arguments of a group's server. `given`: those of the first group's; of a repeated option, the last value counts."""
    words = [word for word in given if word != "--dashboard"]
    if "--ready-fd" in words:
        at = words.index("--ready-fd")
        del words[at : at + 2]
    made = group_directory.settings(first, group)
    options = {name: getattr(made, name) for name in (*group_directory.ADDRESSES, "name", "tls_ca", "tls_cert", "tls_key")}
    options |= {
        "metrics": metrics and shifted(metrics, FIRST, group),
        "data": group_directory.path(data, group),
        "group": group,
    }
    words += [word for name, value in options.items() if value for word in (f"--{name.replace('_', '-')}", str(value))]
    return [*words, "--insecure"] if made.insecure else words


class GroupProcess:
    """A group's server process, used by one thread except for `interrupt`. `made`: the node's settings in this group."""

    def __init__(self, data: Path, group: int, made: NodeSettings, arguments: Sequence[str]) -> None:
        self._data = data
        self._group = group
        self._made = made
        self._arguments = arguments
        self._command = json.dumps([__version__, *arguments])
        self._directory = group_directory.path(data, group)
        self._lock = group_directory.lock(self._directory)
        self._child: subprocess.Popen[bytes] | None = None
        self._adopted: int | None = None
        self._backoff = Backoff(_RESTART)
        self._started_s = self._due_s = 0.0

    def keep_running(self) -> bool:
        """Start the server if that is due, and wait until it is ready. Returns whether it runs. Raises ClientError, OSError."""
        if self._child is not None:
            if (code := self._child.poll()) is None:
                return True
            _log.warning("the server of a Raft group has ended; restarting it", group=self._group, exit_code=code)
            self._child = None
            self._start_later()
            return False  # the caller notes the loss first, because a start may take long
        if (pid := holder(self._lock)) is not None and self._adopt(pid):
            return True
        if time.monotonic() >= self._due_s:
            self._start()
        return self._child is not None

    def _adopt(self, pid: int) -> bool:
        if pid != self._adopted:
            file = group_directory.command_file(self._data, self._group)
            if not file.exists() or file.read_text() != self._command:
                _log.info("restarting the server of a Raft group with this release and these options", group=self._group)
                end([self._lock])
                return False
            _log.info("the server of a Raft group runs already", group=self._group, process=pid)
            self._adopted = pid
        return True

    def _start(self) -> None:
        self._started_s = time.monotonic()
        try:
            group_directory.note_start(self._data, self._group)
            if self._made.peer and node_settings.read(self._directory) != self._made:
                node_settings.write(self._directory, self._made)
            with contextlib.suppress(OSError):  # a server starts on a full disk too
                group_directory.command_file(self._data, self._group).write_text(self._command)
            self._child = spawn(self._arguments, None, {"NOTIFY_SOCKET": None})
        except ClientError as error:
            self._start_later()
            why = str(error)
            if error.exit_code == ServerExitCode.ADDRESS:
                why = f"it needs the ports of the first group plus {PORTS * (self._group - FIRST)}, also for metrics: {why}"
            _log.error("the server of a Raft group does not start; retrying", group=self._group, reason=why)

    def _start_later(self) -> None:
        if time.monotonic() - self._started_s > _SETTLED_S:
            self._backoff.reset()
        self._due_s = time.monotonic() + self._backoff.next()

    def interrupt(self) -> None:
        """Ask the server to stop, also one that is still starting."""
        with contextlib.suppress(OSError, ClientError):
            if (pid := confirmed_holder(self._lock)) is not None:
                os.kill(pid, signal.SIGTERM)
                os.kill(pid, signal.SIGCONT)

    def stop(self) -> None:
        """Stop the server, and wait until it has ended. Raises ClientError, OSError."""
        self.interrupt()
        end([self._lock])
        if self._child is not None:
            self._child.wait()
            self._child = None
