"""The holder: the process that keeps a mount's FUSE descriptor, and forks a new worker when one dies
(docs/concepts/takeover.md).

The holder can fork safely, because it has no event loop, and no thread except the one in signals.py. It never accesses the
mount. A forked worker needs no imports, and runs the holder's release of KeelFS even if a newer one has been installed since.

Besides its descriptor (descriptors.py) it serves `control.sock`, where a client sends one word:

    hand-over   from a new holder. The old one stops its worker, releases `holder.lock` and sends `yours`. It exits when the new
                one sends `serving`. If the connection closes instead, the old holder resumes.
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
from keelfs.base.local_files import ensure_directory, try_lock
from keelfs.base.log import get_logger
from keelfs.base.mount_table import mounted_at
from keelfs.base.retry import RetryPolicy
from keelfs.client.volume_url import VolumeUrl
from keelfs.fuseclient import signals
from keelfs.fuseclient.takeover import descriptors, request_buffer
from keelfs.fuseclient.takeover.child import Child
from keelfs.fuseclient.takeover.connection import CONNECTION_FILE, load_saved
from keelfs.fuseclient.takeover.descriptors import CONTROL_SOCKET, UPGRADE
from keelfs.fuseclient.takeover.records import RECORDS_FILE
from keelfs.fuseclient.takeover.status import HolderState, HolderStatus, read_status, write_status
from keelfs.fuseclient.takeover.worker import LEAVE_SIGNAL, Worker

#: The environment variable that names the holder in its status. The host name is not enough, because all pods on a node's
#: network share it.
NAME_VARIABLE: Final = "KEELFS_HOLDER"
#: A holder gives up when this many workers in a row have died before they served.
DEATHS_MAX: Final = 10
#: How long a worker may take to exit. During a handover, also how long the new holder's worker may take to start. It is well
#: below the session TTL.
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
        """Called just before the holder exits because the process `pid` has taken over the mount."""


@dataclass(frozen=True, slots=True)
class HolderPlan:
    """The settings of a holder.

    With `attach`, another process mounts and unmounts. `fd` is set if the previous holder has died, and its worker has started
    this holder. It is the FUSE descriptor that the worker passed on.
    """

    directory: Path
    url: VolumeUrl
    mountpoint: Path
    version: str
    attach: bool = False
    fd: int | None = None
    is_encrypted: bool = False


class Holder:
    def __init__(self, plan: HolderPlan, command: HolderCommand) -> None:
        self._plan = plan
        self._command = command
        self._fd = plan.fd
        self._lock = -1
        self._listeners: list[socket.socket] = []  # one serves the descriptor, the other is the control socket
        self._predecessor: socket.socket | None = None
        self._successor: socket.socket | None = None
        self._stopping_s: float | None = None  # when the first stopping signal arrived
        self._has_served = False
        self._status = HolderStatus(version=plan.version, holder=os.environ.get(NAME_VARIABLE) or socket.gethostname())

    def run(self) -> int:
        """Hold the mount until it ends or has another holder. Returns the exit code. Raises ClientError."""
        for number in signals.stopping():
            signal.signal(number, self._stop)
        directory = self._plan.directory
        try:
            ensure_directory(directory)
            if not self._plan.attach:  # with `attach`, the process that mounted decides who may write to the directory
                _require_own(directory)
            self._lock = os.open(directory / "holder.lock", os.O_RDWR | os.O_CREAT, 0o600)
            if not self._acquire():
                return ExitCode.OK
            self._listen()
        except OSError as error:
            raise ClientError(f"cannot use the state directory {directory}: {error.strerror or error}") from error
        gc.freeze()  # otherwise a worker's garbage collections would copy the pages that it shares with the holder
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
        """Acquire the holder's lock, and the FUSE descriptor if the mount exists.

        Returns False if a signal stops the holder first.
        """
        plan, deadline_s = self._plan, time.monotonic() + TIMEOUT_S
        while self._stopping_s is None:
            has_lock = try_lock(self._lock)
            if has_lock and not plan.attach:
                return True
            for name in (descriptors.HOLDER_SOCKET, descriptors.SPARE_SOCKET):
                if self._fd is None and (plan.attach or self._is_mounted()):
                    self._fd = descriptors.fetch(plan.directory / name)
            # Ask for the handover only with the descriptor in hand. Without it, this holder could not continue the mount.
            if self._fd is not None and (has_lock or self._ask_for_hand_over()):
                return True
            if time.monotonic() > deadline_s:
                if not plan.attach:
                    raise ClientError(f"another mount uses the state directory {plan.directory}; choose another --state-dir")
                _log.warning("waiting for the FUSE descriptor from a holder or the CSI driver", directory=str(plan.directory))
                deadline_s += _REMINDER_S
            time.sleep(_TICK_S / 2)
        return False

    def _is_mounted(self) -> bool:
        """Whether the state directory belongs to the mount that is on the mountpoint now."""
        saved, mountpoint = load_saved(self._plan.directory), self._plan.mountpoint
        # Resolve only the parent. Resolving the last component would access the mount, which may have no worker to answer.
        path = os.path.join(os.path.realpath(mountpoint.parent), mountpoint.name)
        mount_entry = mounted_at(path) or mounted_at(_link_target(path))
        return saved is not None and mount_entry is not None and mount_entry.device == saved.device

    def _ask_for_hand_over(self) -> bool:
        """Ask the current holder to hand over the mount. Returns whether this holder now has the lock."""
        with (
            contextlib.suppress(OSError),
            descriptors.connect(self._plan.directory / CONTROL_SOCKET, 2 * TIMEOUT_S) as connection,
        ):
            connection.sendall(_HAND_OVER)
            if connection.recv(64) == _YOURS and try_lock(self._lock):
                self._predecessor = connection.dup()
                return True
        return False

    def _listen(self) -> None:
        directory = self._plan.directory
        self._listeners = [descriptors.listen(directory / name) for name in (descriptors.HOLDER_SOCKET, CONTROL_SOCKET)]
        old_status = read_status(directory)
        self._status = replace(self._status, takeovers=old_status.takeovers if old_status is not None else 0)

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
        """Start one worker after another until the mount ends, is handed over, or the holder stops. Returns the exit code."""
        # Both count consecutive workers that exited before they served. `deaths` counts only those that reported no error.
        failures = deaths = 0
        while True:
            if self._status.state is not HolderState.FAILED:
                self._set_state(HolderState.STARTING)
            child = self._fork()
            self._watch(child)
            if child.exit_code is not None:
                return self._on_mount_ended(child.exit_code)
            if self._successor is not None and self._hand_over(self._successor):
                return ExitCode.OK
            if self._stopping_s is not None and (
                self._plan.attach or self._fd is None or self._has_timed_out(self._stopping_s)
            ):
                self._set_state(HolderState.STARTING)
                return ExitCode.OK if self._plan.attach or self._fd is None else ExitCode.PARTIAL
            if child.was_signalled:  # the holder asked it to exit, so this is not a failure
                continue
            if child.serves:
                failures = deaths = 0
            else:
                failures += 1
                deaths += child.error is None
            self._note_failure(child, deaths)
            self._pause(_RESTART.delay_s(failures))

    def _note_failure(self, child: Child, deaths: int) -> None:
        """Log a worker's failure, or raise ClientError if the holder gives up."""
        # Once the mount depends on this holder, start another worker after an error. If the holder exited, it could close the
        # last FUSE descriptor, which would abort the mount.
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
            # This runs in the child. If it kept the holder's sockets and lock open, no new holder could replace a dead one.
            for connection in filter(None, (*self._listeners, self._predecessor, self._successor)):
                connection.close()
            os.close(self._lock)
            on_holder_death = None if plan.attach else replace_holder
            return Worker(
                plan.directory,
                plan.url,
                self._fd,
                channel,
                is_encrypted=plan.is_encrypted,
                is_proven=self._has_served,
                is_on_trial=self._predecessor is not None,
                replace_holder=on_holder_death,
            )

        return Child(make, command.serve, dies_with_parent=plan.attach)

    def _watch(self, child: Child) -> None:
        """Supervise a worker, and answer other processes, until the worker has exited."""
        began_s = time.monotonic()
        while child.is_alive():
            if self._wait(_TICK_S, child.channel):
                was_serving = child.serves
                fd = child.receive()
                self._fd = self._fd if fd is None else fd
                if child.serves and not was_serving:
                    self._on_serving(child)
            if self._successor is not None:
                child.send_signal(LEAVE_SIGNAL)
                if self._has_timed_out(child.signalled_s):
                    child.kill()
            elif self._stopping_s is not None and (self._plan.attach or self._fd is None or child.serves):
                # With `attach`, the mount must outlive this holder, so LEAVE_SIGNAL makes the worker exit with its session
                # still open. Without `attach`, SIGTERM makes the worker unmount.
                child.send_signal(LEAVE_SIGNAL if self._plan.attach else signal.SIGTERM)
            elif self._stopping_s is not None and self._has_timed_out(self._stopping_s):
                child.kill()
            elif self._predecessor is not None and self._has_timed_out(began_s):
                # Nothing serves the mount during a handover. Give up, so that the old holder resumes before the session
                # expires.
                child.error = ClientError(f"the new mount process was not ready after {TIMEOUT_S:g} s; see its log")
                child.kill()

    def _on_serving(self, child: Child) -> None:
        self._status = replace(self._status, takeovers=self._status.takeovers + 1 if child.continues else 0)
        self._set_state(HolderState.SERVING)
        if self._has_served:
            return
        self._has_served = True
        # Call `ready` before letting the previous holder exit. On exit, a holder removes the mount's record if the record still
        # names that holder.
        self._command.ready()
        if self._predecessor is not None:
            with contextlib.suppress(OSError), self._predecessor as connection:
                connection.sendall(_SERVING)
            self._predecessor = None
        child.import_modules()

    def _on_mount_ended(self, exit_code: int) -> int:
        request_buffer.remove(self._plan.directory)
        for name in (CONNECTION_FILE, RECORDS_FILE):
            (self._plan.directory / name).unlink(missing_ok=True)
        self._set_state(HolderState.ENDED, "some changes could not be stored" if exit_code else "")
        return exit_code

    @staticmethod
    def _has_timed_out(since_s: float) -> bool:
        return time.monotonic() - since_s > TIMEOUT_S

    # --- other processes

    def _pause(self, seconds: float) -> None:
        until_s = time.monotonic() + seconds
        while time.monotonic() < until_s and self._successor is None:
            self._wait(_TICK_S)

    def _wait(self, seconds: float, *channels: socket.socket) -> bool:
        """Wait up to `seconds` for other processes, and answer them. Returns whether one of `channels` is readable."""
        fd_listener, control = self._listeners
        # Accept no commands during a handover. A new holder must not pass on a mount that its predecessor may need back.
        is_busy = self._predecessor is not None or self._successor is not None
        watched = [] if self._fd is None else [fd_listener]
        if not is_busy:
            watched.append(control)
        watched.extend(channels)
        readable = select.select(watched, [], [], seconds)[0]
        if fd_listener in readable and self._fd is not None and not descriptors.give(fd_listener, self._fd):
            time.sleep(descriptors.ACCEPT_PAUSE_S)
        if control in readable:
            try:
                with control.accept()[0] as connection, contextlib.suppress(OSError):
                    self._answer(connection)
            except OSError:
                time.sleep(descriptors.ACCEPT_PAUSE_S)
        return any(channel in readable for channel in channels)

    def _answer(self, connection: socket.socket) -> None:
        connection.settimeout(1.0)
        command = connection.recv(64)
        connection.settimeout(None)
        if command == _HAND_OVER:
            self._successor = connection.dup()
        elif command == UPGRADE:
            self._command.run_again(ready_fd=connection.fileno())

    def _hand_over(self, connection: socket.socket) -> bool:
        """Release the mount to the successor, and take it back if that fails. Returns whether another holder has it now."""
        self._successor = None
        self._set_state(HolderState.STARTING)
        self._release()
        with contextlib.suppress(OSError), connection:
            connection.sendall(_YOURS)
            if connection.recv(64) == _SERVING:
                pid = struct.unpack("iII", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]
                _log.info("another process has taken over the mount", process=pid)
                self._command.replaced_by(pid)
                return True
        # The successor has failed, and releases the lock as it exits. If the lock stays taken, another holder has the mount.
        began_s = time.monotonic()
        while not try_lock(self._lock):
            if self._has_timed_out(began_s):
                return True
            time.sleep(_TICK_S / 10)
        _log.warning("the process that was to take over the mount has failed; this one resumes serving")
        self._listen()
        return False


def _require_own(directory: Path) -> None:
    """Raise ClientError if other users can write to the directory: they could plant links or records. May raise OSError."""
    dir_stat = directory.stat()
    if dir_stat.st_uid != os.geteuid() or dir_stat.st_mode & 0o022:
        raise ClientError(
            f"other users can write to the state directory {directory}; choose a --state-dir of your own, with mode 0700"
        )


def _link_target(path: str) -> str:
    return os.path.normpath(os.path.join(os.path.dirname(path), os.readlink(path))) if os.path.islink(path) else ""
