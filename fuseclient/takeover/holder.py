"""The holder: the process that keeps a mount's FUSE descriptor, and forks a new worker when one dies
(docs/concepts/takeover.md).

It has no event loop and no thread but that of signals.py, so it can fork, and it never accesses the mount. A forked worker
needs no imports, and runs the holder's release even if another one has been installed since.

Besides its descriptor (descriptors.py) it serves `control.sock`, where a client sends one word:

    hand-over   from a new holder. The old one stops its worker, releases `holder.lock` and says `yours`. It exits when the new
                one says `serving`. If the connection ends instead, it goes on.
    upgrade     the holder runs its own command again. The new process reports on the connection, as on its --ready-fd.
"""

from __future__ import annotations

import contextlib
import fcntl
import gc
import os
import select
import signal
import socket
import struct
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, Protocol

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.local_files import try_lock
from keelfs.base.log import get_logger
from keelfs.base.mount_table import mounted_at
from keelfs.base.retry import RetryPolicy
from keelfs.client.volume_url import VolumeUrl
from keelfs.fuseclient import signals
from keelfs.fuseclient.takeover import descriptors
from keelfs.fuseclient.takeover.child import Child
from keelfs.fuseclient.takeover.connection import CONNECTION_FILE, REQUEST_FILE, load_saved
from keelfs.fuseclient.takeover.descriptors import CONTROL_SOCKET, UPGRADE
from keelfs.fuseclient.takeover.records import RECORDS_FILE
from keelfs.fuseclient.takeover.status import HolderState, HolderStatus, read_status, write_status
from keelfs.fuseclient.takeover.worker import LEAVE_SIGNAL, Worker

#: Names the holder in its status. Pods on a node's network share one host name.
NAME_VARIABLE: Final = "KEELFS_HOLDER"
#: A holder gives up when this many workers in a row have died before they served.
DEATHS_MAX: Final = 10
#: How long a worker may take to leave, or to start if another holder could serve instead. Well within a session's life.
TIMEOUT_S: Final = 15.0
_HAND_OVER, _YOURS, _SERVING = b"hand-over", b"yours", b"serving"
_TICK_S: Final = 0.1
_REMINDER_S: Final = 60.0
_RESTART: Final = RetryPolicy(_TICK_S, 5.0, immediate=3)

_log = get_logger(__name__)


class HolderCommand(Protocol):
    """The command that runs the holder."""

    def serve(self, worker: Worker) -> int:
        """Serve the mount in a worker, and return the exit code. Raises ClientError."""

    def ready(self) -> None:
        """Called when the holder's first worker serves."""

    def run_again(self, *, ready_fd: int = -1, fuse_fd: int = -1) -> None:
        """Start the command once more, with the code that is installed now. Raises OSError."""

    def replaced_by(self, pid: int) -> None:
        """Called when the holder is about to exit, and that process continues the mount."""


@dataclass(frozen=True, slots=True)
class HolderPlan:
    """A holder's task. `attach`: another process mounts and unmounts. `fd`: a worker's descriptor, if its holder has died."""

    directory: Path
    url: VolumeUrl
    mountpoint: Path
    version: str
    attach: bool = False
    fd: int | None = None


class Holder:
    def __init__(self, plan: HolderPlan, command: HolderCommand) -> None:
        self._plan = plan
        self._command = command
        self._fd = plan.fd
        self._lock = -1
        self._listeners: list[socket.socket] = []  # for the descriptor, and for control
        self._predecessor: socket.socket | None = None
        self._successor: socket.socket | None = None
        self._stopping_s: float | None = None  # since when
        self._has_served = False
        self._status = HolderStatus(version=plan.version, holder=os.environ.get(NAME_VARIABLE) or socket.gethostname())

    def run(self) -> int:
        """Hold the mount until it ends or has another holder. Returns the exit code. Raises ClientError."""
        for number in signals.stopping():
            signal.signal(number, self._stop)
        directory = self._plan.directory
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            if not self._plan.attach:  # otherwise the owner of the mount has chosen who shares the directory
                _require_own(directory)
            self._lock = os.open(directory / "holder.lock", os.O_RDWR | os.O_CREAT, 0o600)
            if not self._acquire():
                return ExitCode.OK
            self._listen()
        except OSError as error:
            raise ClientError(f"cannot use the state directory {directory}: {error.strerror or error}") from error
        gc.freeze()  # a worker's collections would copy the pages that it shares with the holder
        try:
            return self._keep_serving()
        except ClientError as error:
            if self._predecessor is None:
                self._set_state(HolderState.FAILED, str(error))
            raise
        finally:
            self._release()

    def _stop(self, number: int, frame: object) -> None:
        self._stopping_s = self._stopping_s or time.monotonic()

    # --- becoming the holder

    def _acquire(self) -> bool:
        """Get the lock, and the descriptor if there is a mount. False: stopped meanwhile."""
        plan, due_s = self._plan, time.monotonic() + TIMEOUT_S
        while self._stopping_s is None:
            is_mine = try_lock(self._lock)
            if is_mine and not plan.attach:
                return True
            for name in (descriptors.HOLDER_SOCKET, descriptors.SPARE_SOCKET):
                if self._fd is None and (plan.attach or self._is_mounted()):
                    self._fd = descriptors.fetch(plan.directory / name)
            if self._fd is not None and (is_mine or self._ask_for_hand_over()):
                return True
            if time.monotonic() > due_s:
                if not plan.attach:
                    raise ClientError(f"another mount uses the state directory {plan.directory}; choose another --state-dir")
                _log.warning("waiting for the FUSE descriptor from a holder or the CSI driver", directory=str(plan.directory))
                due_s += _REMINDER_S
            time.sleep(_TICK_S / 2)
        return False

    def _is_mounted(self) -> bool:
        """Whether the state directory belongs to the mount on the mountpoint. Resolving its last name would access it."""
        saved, given = load_saved(self._plan.directory), self._plan.mountpoint
        path = os.path.join(os.path.realpath(given.parent), given.name)
        found = mounted_at(path) or mounted_at(_link_target(path))
        return saved is not None and found is not None and found.device == saved.device

    def _ask_for_hand_over(self) -> bool:
        with contextlib.suppress(OSError), descriptors.connect(self._plan.directory / CONTROL_SOCKET, 2 * TIMEOUT_S) as line:
            line.sendall(_HAND_OVER)
            if line.recv(64) == _YOURS and try_lock(self._lock):
                self._predecessor = line.dup()
                return True
        return False

    def _listen(self) -> None:
        directory = self._plan.directory
        self._listeners = [descriptors.listen(directory / name) for name in (descriptors.HOLDER_SOCKET, CONTROL_SOCKET)]
        before = read_status(directory)
        self._status = replace(self._status, takeovers=before.takeovers if before is not None else 0)

    def _release(self) -> None:
        for listener in self._listeners:
            listener.close()
        self._listeners = []
        fcntl.flock(self._lock, fcntl.LOCK_UN)

    def _set_state(self, state: HolderState, error: str = "") -> None:
        self._status = replace(self._status, state=state, error=error)
        try:
            write_status(self._plan.directory, self._status)
        except OSError as failure:
            _log.warning("cannot write the status file", directory=str(self._plan.directory), why=failure.strerror)

    # --- workers

    def _keep_serving(self) -> int:
        failures = deaths = 0  # in a row, before serving; `deaths` without a reason
        while True:
            if self._status.state is not HolderState.FAILED:
                self._set_state(HolderState.STARTING)
            child = self._fork()
            self._watch(child)
            if child.exit_code is not None:
                return self._ended(child.exit_code)
            if self._successor is not None and self._hand_over(self._successor):
                return ExitCode.OK
            if self._stopping_s is not None and (self._plan.attach or self._fd is None or self._is_late(self._stopping_s)):
                self._set_state(HolderState.STARTING)
                return ExitCode.OK if self._plan.attach or self._fd is None else ExitCode.PARTIAL
            if child.was_signalled:
                continue
            failures, deaths = (0, 0) if child.serves else (failures + 1, deaths + (child.error is None))
            self._note_failure(child, deaths)
            self._pause(_RESTART.delay_s(failures))

    def _note_failure(self, child: Child, deaths: int) -> None:
        """Log a worker's failure, or raise ClientError if the holder gives up."""
        is_needed = self._has_served or self._plan.fd is not None
        if child.error is not None and not is_needed:
            raise child.error
        if deaths >= DEATHS_MAX or (deaths and (self._fd is None or self._predecessor is not None)):
            raise ClientError("the mount's process dies while it starts; see its log, and check its memory limit")
        if child.error is not None:
            _log.error("the mount cannot continue yet; trying again", why=str(child.error))
            self._set_state(HolderState.FAILED, str(child.error))
        else:
            _log.warning("the mount's process has died; another one takes over", process=child.pid)

    def _fork(self) -> Child:
        plan, command = self._plan, self._command

        def replace_holder(fd: int) -> None:
            command.run_again(fuse_fd=fd)

        def make(channel: socket.socket) -> Worker:
            for line in filter(None, (*self._listeners, self._predecessor, self._successor)):
                line.close()
            os.close(self._lock)
            replacing = None if plan.attach else replace_holder
            return Worker(
                plan.directory,
                plan.url,
                self._fd,
                channel,
                is_proven=self._has_served,
                is_on_trial=self._predecessor is not None,
                replace_holder=replacing,
            )

        return Child(make, command.serve, dies_with_parent=plan.attach)

    def _watch(self, child: Child) -> None:
        """Return when the worker is gone."""
        began_s = time.monotonic()
        while child.is_alive():
            if self._wait(_TICK_S, child.channel):
                served = child.serves
                fd = child.receive()
                self._fd = self._fd if fd is None else fd
                if child.serves and not served:
                    self._serving(child)
            if self._successor is not None:
                child.send_signal(LEAVE_SIGNAL)
                if self._is_late(child.signalled_s):
                    child.kill()
            elif self._stopping_s is not None and (self._plan.attach or self._fd is None or child.serves):
                child.send_signal(LEAVE_SIGNAL if self._plan.attach else signal.SIGTERM)
            elif self._stopping_s is not None and self._is_late(self._stopping_s):
                child.kill()
            elif self._predecessor is not None and self._is_late(began_s):
                child.error = ClientError(f"the new mount process was not ready after {TIMEOUT_S:g} s; see its log")
                child.kill()

    def _serving(self, child: Child) -> None:
        self._status = replace(self._status, takeovers=self._status.takeovers + 1 if child.continues else 0)
        self._set_state(HolderState.SERVING)
        if self._has_served:
            return
        self._has_served = True
        self._command.ready()  # first: the predecessor removes the mount's record if that is still its own
        if self._predecessor is not None:
            with contextlib.suppress(OSError), self._predecessor as line:
                line.sendall(_SERVING)
            self._predecessor = None
        child.import_modules()

    def _ended(self, exit_code: int) -> int:
        for name in (CONNECTION_FILE, RECORDS_FILE, REQUEST_FILE):
            (self._plan.directory / name).unlink(missing_ok=True)
        self._set_state(HolderState.ENDED, "some changes could not be stored" if exit_code else "")
        return exit_code

    @staticmethod
    def _is_late(since_s: float) -> bool:
        return time.monotonic() - since_s > TIMEOUT_S

    # --- other processes

    def _pause(self, seconds: float) -> None:
        until_s = time.monotonic() + seconds
        while time.monotonic() < until_s and self._successor is None:
            self._wait(_TICK_S)

    def _wait(self, seconds: float, *more: socket.socket) -> bool:
        """Answer other processes. Returns whether one of `more` is readable."""
        giving, control = self._listeners
        # A holder that is taking over must not give away what its predecessor may need back.
        is_busy = self._predecessor is not None or self._successor is not None
        watched = [*([] if self._fd is None else [giving]), *([] if is_busy else [control]), *more]
        readable = select.select(watched, [], [], seconds)[0]
        if giving in readable and self._fd is not None and not descriptors.give(giving, self._fd):
            time.sleep(descriptors.ACCEPT_PAUSE_S)
        if control in readable:
            try:
                with control.accept()[0] as line, contextlib.suppress(OSError):
                    self._answer(line)
            except OSError:
                time.sleep(descriptors.ACCEPT_PAUSE_S)
        return any(one in readable for one in more)

    def _answer(self, line: socket.socket) -> None:
        line.settimeout(1.0)
        word = line.recv(64)
        line.settimeout(None)
        if word == _HAND_OVER:
            self._successor = line.dup()
        elif word == UPGRADE:
            self._command.run_again(ready_fd=line.fileno())

    def _hand_over(self, line: socket.socket) -> bool:
        """Let the successor try. Returns whether another holder has the mount now."""
        self._successor = None
        self._set_state(HolderState.STARTING)
        self._release()
        with contextlib.suppress(OSError), line:
            line.sendall(_YOURS)
            if line.recv(64) == _SERVING:
                pid = struct.unpack("iII", line.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]
                _log.info("another process has taken over the mount", process=pid)
                self._command.replaced_by(pid)
                return True
        began_s = time.monotonic()
        while not try_lock(self._lock):
            if self._is_late(began_s):
                return True
            time.sleep(_TICK_S / 10)
        _log.warning("the process that was to take over the mount has failed; this one goes on")
        self._listen()
        return False


def _require_own(directory: Path) -> None:
    """Raise ClientError if other users can write to the directory: they could plant links or records. May raise OSError."""
    found = directory.stat()
    if found.st_uid != os.geteuid() or found.st_mode & 0o022:
        raise ClientError(
            f"other users can write to the state directory {directory}; choose a --state-dir of your own, with mode 0700"
        )


def _link_target(path: str) -> str:
    return os.path.normpath(os.path.join(os.path.dirname(path), os.readlink(path))) if os.path.islink(path) else ""
