"""What a workload is: programs on mounts that ask questions of one kind, and the checker that judges the answers.

A workload keeps nothing in memory that matters: its programs run in other processes than its checker, and everything that the
checker needs is in the history.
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

#: A process whose last operation has no known outcome goes on under its number and this.
_NEXT_PROCESS: Final = 1000
#: More than a mount has processes, and not enough to reach the next ones.
_ELSEWHERE: Final = 100
#: Of a worker that has reported an unexpected error: the mount may be gone for a while.
_PAUSE_S: Final = 0.2
#: A mount whose process has died, and a place without its mount. (A request that was under way gets ECONNABORTED.)
_NOT_THERE: Final = (errno.ENOTCONN, errno.ENOENT)


class Answer(NamedTuple):
    kind: Kind
    value: Any

    @property
    def ok(self) -> bool:
        return self.kind == OK


class Hands:
    """Of one process on one mount: it asks, and writes down what it asked and what it was told."""

    def __init__(self, history: int, began: float, client: int, process: int, rng: random.Random) -> None:
        """`history`: a descriptor that appends. `began`: of the run, by the monotonic clock."""
        self._history = history
        self._began = began
        self._made = 0
        self.client = client
        self.process = process
        self.rng = rng
        self.prefix = ""  # of each key

    def ask(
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
    ) -> Answer:
        """`refusals`: expected errors, after which nothing was changed; `doubts`: those after which nobody knows. A question
        that changes nothing can only fail.

        `one_call`: it is a single system call, which never began when the mount is not there.
        """
        self._write(INVOKE, op, key, value)
        try:
            answer = Answer(OK, call())
        except OSError as error:
            name = errno.errorcode.get(error.errno or 0, str(error))
            refused = error.errno in refusals
            never_asked = one_call and error.errno in _NOT_THERE
            kind: Kind = FAIL if refused or never_asked or not changes else INFO
            answer = Answer(kind, name if refused or error.errno in doubts else f"error: {name}")
        self._write(answer.kind, op, key, answer.value)
        if answer.kind == INFO:
            self.process += _NEXT_PROCESS
        if answer.kind != OK and str(answer.value).startswith("error"):
            time.sleep(_PAUSE_S)
        return answer

    def on(self, client: int) -> Hands:
        """The same process on another mount. What it asks there has a process number of its own."""
        if client == self.client:
            return self
        process = self.process + _ELSEWHERE * (self.client + 1)
        return Hands(self._history, self._began, client, process, self.rng)

    def name(self) -> str:
        """One that nobody else makes, and this process only once."""
        self._made += 1
        return f"{self.client}-{self.process}-{self._made}"

    def _write(self, kind: Kind, op: str, key: str, value: Any) -> None:
        event = Event(self.client, self.process, kind, op, self.prefix + key, value, time.monotonic() - self._began)
        os.write(self._history, f"{event.line()}\n".encode())


class Workload(Protocol):
    """`promise`: what is checked, in one sentence. `root` is a directory of its own, as one of the mounts shows it."""

    name: str
    promise: str

    def prepare(self, root: Path) -> None:
        """Once, through the first mount, before anything fails."""

    def program(self, root: Path, hands: Hands) -> Callable[[], None]:
        """One step of it, which is called until time is up."""

    def finish(self, root: Path, hands: Hands) -> None:
        """Once on every mount, when everything is healed and no program runs."""

    def check(self, operations: Sequence[Operation]) -> list[Violation]: ...
