"""`keelfs mount` with takeover: runs the holder, and implements the parts that depend on the command line."""

from __future__ import annotations

import os
import sys
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from keelfs.base.background import PYTHON, notify_systemd
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.config.settings import token_environment
from keelfs.fuseclient.takeover.holder import Holder, HolderPlan

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from keelfs.base.background import ReadyPipe
    from keelfs.fuseclient.mount import MountConfig
    from keelfs.fuseclient.takeover.worker import Worker

#: The options that pass file descriptors. If an option is repeated, its last value wins.
_DESCRIPTORS: Final = ("--ready-fd=", "--fuse-fd=", "--token-fd=")


class HeldMount:
    """Implements HolderCommand. `run` serves a mount, and calls its second argument once the mount is ready."""

    def __init__(
        self,
        config: MountConfig,
        run: Callable[[MountConfig, Callable[[], None]], int],
        report: ReadyPipe,
        on_ready: Callable[[], None],
        started_in: str,
    ) -> None:
        self._started_in = started_in
        self._config = config
        self._run = run
        self._report = report
        self._on_ready = on_ready
        # This copy includes systemd's NOTIFY_SOCKET, which a successor needs to announce its own successor.
        self._environment = os.environ | token_environment()

    def hold(self, directory: Path, *, attach: bool, fuse_fd: int) -> int:
        """Run the mount's holder, and return the exit code. Raises ClientError."""
        config = self._config
        if config.driver != "kernel":
            raise ClientError("only the kernel driver can take over a mount; remove --driver", exit_code=ExitCode.USAGE)
        if directory.is_relative_to(config.mountpoint) and not attach:
            raise ClientError(f"the mount would hide {directory}; choose another --state-dir", exit_code=ExitCode.USAGE)
        config.mount_options()  # validate now, so that a successor with bad options fails before it interrupts the mount
        if fuse_fd >= 0:
            os.set_inheritable(fuse_fd, False)
        fd = fuse_fd if fuse_fd >= 0 else None
        plan = HolderPlan(directory, config.url, config.mountpoint, config.version, attach, fd, config.keys is not None)
        return Holder(plan, self).run()

    def serve(self, worker: Worker) -> int:
        self._report.close()
        return self._run(replace(self._config, worker=worker), lambda: None)

    def ready(self) -> None:
        self._on_ready()

    def run_again(self, *, ready_fd: int = -1, fuse_fd: int = -1) -> None:
        arguments = [word for word in sys.argv[1:] if not word.startswith(_DESCRIPTORS)]
        arguments += [f"{option}{fd}" for option, fd in zip(_DESCRIPTORS, (ready_fd, fuse_fd, -1), strict=True)]
        inherit_fds = [(os.POSIX_SPAWN_DUP2, fd, fd) for fd in (ready_fd, fuse_fd) if fd >= 0]
        # Start in the original working directory, because the arguments may contain relative paths.
        shell = ["/bin/sh", "-c", 'cd -P "$0"; exec "$@"', self._started_in]
        os.posix_spawn(shell[0], [*shell, *PYTHON, "-m", "keelfs", *arguments], self._environment, file_actions=inherit_fds)

    def replaced_by(self, pid: int) -> None:
        notify_systemd(self._environment.get("NOTIFY_SOCKET", ""), f"MAINPID={pid}")
