"""The interface of a workload: a generator of operations on mounts, and a checker for their history.

The operations run in other OS processes than the checker, so everything that the checker needs must be in the history.
"""

from __future__ import annotations

import errno
import os
import random
import time
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

from jepsen.checkers.verdict import Violation
from jepsen.history import FAIL, INFO, INVOKE, OK, Event, Kind, Operation

#: After an indeterminate operation, a process continues under a new number, which is higher by this much.
_NEXT_PROCESS: Final = 1000
#: When a process uses another mount, a multiple of this is added to its process number. It exceeds the number of processes per
#: mount, and stays well below _NEXT_PROCESS.
_OTHER_MOUNT_OFFSET: Final = 100
#: The pause after an unexpected error, because the mount may be down for a while.
_PAUSE_S: Final = 0.2
#: The errors of a dead mount and of an empty mountpoint. A request that was already in flight gets ECONNABORTED instead.
_NOT_MOUNTED: Final = (errno.ENOTCONN, errno.ENOENT)


class Completion(NamedTuple):
    kind: Kind
    value: Any

    @property
    def ok(self) -> bool:
        return self.kind == OK


class Recorder:
    """Invokes the operations of one logical process on one mount, and records them in the history."""

    def __init__(self, history: int, began: float, client: int, process: int, rng: random.Random) -> None:
        """Create a recorder that appends events to the file descriptor `history`.

        Event times are relative to `began`, the start of the run on the monotonic clock.
        """
        self._history = history
        self._began = began
        self._name_count = 0
        self.client = client
        self.process = process
        self.rng = rng
        self.prefix = ""  # prepended to each key

    def invoke(
        self,
        op: str,
        key: str,
        value: Any,
        call: Callable[[], Any],
        refusals: Collection[int] = (),
        *,
        doubts: Collection[int] = (),
        changes: bool = True,
        one_call: bool = False,
    ) -> Completion:
        """Run `call`, and record its invocation and completion.

        An OSError completes the operation as `info`, unless it definitely had no effect:

        - `refusals` are expected errnos that mean `fail`.
        - `doubts` are expected errnos that leave the outcome indeterminate.
        - `changes` is False for a read, for which every error means `fail`.
        - `one_call` marks a single system call, which is a `fail` if the mount was already gone.
        """
        self._write(INVOKE, op, key, value)
        try:
            completion = Completion(OK, call())
        except OSError as error:
            name = errno.errorcode.get(error.errno or 0, str(error))
            refused = error.errno in refusals
            never_sent = one_call and error.errno in _NOT_MOUNTED
            kind: Kind = FAIL if refused or never_sent or not changes else INFO
            completion = Completion(kind, name if refused or error.errno in doubts else f"error: {name}")
        self._write(completion.kind, op, key, completion.value)
        if completion.kind == INFO:
            self.process += _NEXT_PROCESS
        if completion.kind != OK and str(completion.value).startswith("error"):
            time.sleep(_PAUSE_S)
        return completion

    def on(self, client: int) -> Recorder:
        """Return a recorder for this process on the mount `client`. On another mount, it has a separate process number."""
        if client == self.client:
            return self
        process = self.process + _OTHER_MOUNT_OFFSET * (self.client + 1)
        return Recorder(self._history, self._began, client, process, self.rng)

    def name(self) -> str:
        """Return a new name that is unique in the run."""
        self._name_count += 1
        return f"{self.client}-{self.process}-{self._name_count}"

    def _write(self, kind: Kind, op: str, key: str, value: Any) -> None:
        event = Event(self.client, self.process, kind, op, self.prefix + key, value, time.monotonic() - self._began)
        os.write(self._history, f"{event.line()}\n".encode())


class Workload(Protocol):
    """A generator of operations with its checker.

    `promise` states the checked guarantee in one sentence. In all methods, `root` is the workload's directory on one mount.
    """

    name: str
    promise: str

    def prepare(self, root: Path) -> None:
        """Set up the directory. This runs once, on the first mount, before any fault."""

    def program(self, root: Path, recorder: Recorder) -> Callable[[], None]:
        """Return the step function of one process. The worker calls it repeatedly until the time is up."""

    def finish(self, root: Path, recorder: Recorder) -> None:
        """Make the final reads. This runs once on each mount, after all faults are healed and all processes have stopped."""

    def check(self, operations: Sequence[Operation]) -> list[Violation]: ...
