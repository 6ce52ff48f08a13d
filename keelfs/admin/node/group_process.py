"""The server process of one additional Raft group on this node.

It runs in its own process session, and outlives the first group's server unless that server stops it. At its next start, the
first group's server finds it through the lock of its data directory, and adopts it. A server with a different release or
different options is restarted instead.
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
from keelfs.admin.node.processes import confirmed_holder, holder, stop_holders
from keelfs.base.background import spawn
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ServerExitCode
from keelfs.base.local_files import private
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


def arguments_for(group: int, data: Path, first: NodeSettings, metrics: str, first_arguments: Sequence[str]) -> list[str]:
    """Return the command-line arguments of a group's server.

    The group's options are appended to `first_arguments`, those of the first group's server, because an option's last value
    wins.
    """
    argv = [word for word in first_arguments if word != "--dashboard"]
    if "--ready-fd" in argv:
        index = argv.index("--ready-fd")
        del argv[index : index + 2]
    settings = group_directory.settings(first, group)
    options = {name: getattr(settings, name) for name in (*group_directory.ADDRESSES, "name", "tls_ca", "tls_cert", "tls_key")}
    options |= {
        "metrics": metrics and shifted(metrics, FIRST, group),
        "data": group_directory.path(data, group),
        "group": group,
    }
    argv += [word for name, value in options.items() if value for word in (f"--{name.replace('_', '-')}", str(value))]
    return [*argv, "--insecure"] if settings.insecure else argv


class GroupProcess:
    """A group's server process. `settings` are the node's settings in this group. Only `interrupt` is thread-safe."""

    def __init__(self, data: Path, group: int, settings: NodeSettings, arguments: Sequence[str]) -> None:
        self._data = data
        self._group = group
        self._settings = settings
        self._arguments = arguments
        self._command = json.dumps([__version__, *arguments])
        self._directory = group_directory.path(data, group)
        self._lock = group_directory.lock(self._directory)
        self._child: subprocess.Popen[bytes] | None = None
        self._adopted: int | None = None
        self._backoff = Backoff(_RESTART)
        self._started_s = self._due_s = 0.0

    def keep_running(self) -> bool:
        """Start the server if a start is due, and wait until it is ready.

        Returns whether the server is running. Raises ClientError and OSError.
        """
        if self._child is not None:
            if (code := self._child.poll()) is None:
                return True
            _log.warning("the server of a Raft group has exited; restarting it", group=self._group, exit_code=code)
            self._child = None
            self._start_later()
            return False  # let the caller record the failure first, because a restart may take long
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
                stop_holders([self._lock])
                return False
            _log.info("the server of a Raft group is already running", group=self._group, process=pid)
            self._adopted = pid
        return True

    def _start(self) -> None:
        self._started_s = time.monotonic()
        try:
            group_directory.note_start(self._data, self._group)
            if self._settings.peer and node_settings.read(self._directory) != self._settings:
                node_settings.write(self._directory, self._settings)
            command_file = group_directory.command_file(self._data, self._group)
            # A full disk must not keep the server from starting.
            with contextlib.suppress(OSError), open(command_file, "w", opener=private) as file:
                file.write(self._command)
            self._child = spawn(self._arguments, None, {"NOTIFY_SOCKET": None})
        except ClientError as error:
            self._start_later()
            reason = str(error)
            if error.exit_code == ServerExitCode.ADDRESS:
                reason = (
                    f"it needs the ports of the first group plus {PORTS * (self._group - FIRST)}, also for metrics: {reason}"
                )
            _log.error("the server of a Raft group failed to start; retrying", group=self._group, reason=reason)

    def _start_later(self) -> None:
        if time.monotonic() - self._started_s > _SETTLED_S:
            self._backoff.reset()
        self._due_s = time.monotonic() + self._backoff.next()

    def interrupt(self) -> None:
        """Ask the server to stop, even if it is still starting."""
        with contextlib.suppress(OSError, ClientError):
            if (pid := confirmed_holder(self._lock)) is not None:
                os.kill(pid, signal.SIGTERM)
                os.kill(pid, signal.SIGCONT)

    def stop(self) -> None:
        """Stop the server, and wait until it has exited. Raises ClientError, OSError."""
        self.interrupt()
        stop_holders([self._lock])
        if self._child is not None:
            self._child.wait()
            self._child = None
