"""The requests whose results are awaited, and when their callers need wait no longer.

A caller that is killed while it waits gets EINTR, and the operation continues without it. A change has CHANGE_GRACE_S to
complete first, since the kernel keeps the directory locked until it is answered. unseen.py cleans up when it completes later.
Other signals do not end a wait (callers.py says why), except that for a lock: it is cancelled, and ends with EINTR or with the
lock. Other operations are cancelled only when serving ends.

A program that has exited cannot be killed any more, but its last close may still wait for data to be stored. It is released
when the metadata service has been away for EXIT_GRACE_S, or within two seconds if a signal ended it. The kernel sends no
INTERRUPT for direct I/O either, so the same timer also releases its killed callers.
"""

from __future__ import annotations

import asyncio
import enum
import errno
import functools
import os
from collections.abc import Callable, Mapping
from time import monotonic
from typing import Any, Final, NamedTuple

from keelfs.base.clock import Alarm
from keelfs.client.operations import Caller
from keelfs.fuseclient.kernel.callers import is_dying, is_exiting, was_killed
from keelfs.fuseclient.kernel.dentries import KEEPS_NAME
from keelfs.fuseclient.kernel.protocol import Opcode
from keelfs.fuseclient.kernel.routes import OnSignal, Route, RouteContext

CHANGE_GRACE_S: Final = 2.0
EXIT_GRACE_S: Final = 5.0
_LOOK_AGAIN_S: Final = 0.25
_LOOK_FOR_EXITS_S: Final = 1.0
UNINTERRUPTED: Final = frozenset((Opcode.FLUSH, Opcode.READ, Opcode.WRITE))
_DROP_NAMES_AT_EINTR: Final = frozenset({Opcode.LOOKUP, Opcode.UNLINK, Opcode.RMDIR, Opcode.RENAME, Opcode.RENAME2})


class Attempt(enum.Enum):
    """A request is repeated if a change makes its result outdated while it waits. That happens once, or a file that changes
    all the time would starve it."""

    FIRST = enum.auto()
    OUTDATED = enum.auto()  # a read whose pages a drop has skipped: it will be repeated
    REPEATED = enum.auto()


class Pending(NamedTuple):
    """A request whose result is awaited."""

    future: asyncio.Future[Any]
    route: Route
    ino: int
    request: Any
    caller: Caller
    port: RouteContext
    tick: int  # of the notifier's `invalidated`, when the wait began
    omitted_tick: int  # of its omitted invalidations
    attempt: Attempt = Attempt.FIRST


class CallerWatch:
    """Finds the callers of pending requests that are gone. `leave` answers such a request with an errno, and removes it."""

    def __init__(self, pending: Mapping[int, Pending], port: RouteContext, leave: Callable[[int, int], None]) -> None:
        self.exits = Alarm(self._look_for_exits)
        self._pending = pending
        self._port = port
        self._leave = leave
        self._seen_s: dict[int, float] = {}  # requests that the kernel may not interrupt, and when a check first saw them
        self._is_closed = False

    def interrupted(self, unique: int) -> None:
        """Watch the caller of a request for which the kernel has sent an INTERRUPT."""
        self._leave_if_dying(unique, round(CHANGE_GRACE_S / _LOOK_AGAIN_S))

    def watch_exits(self) -> None:
        """Watch the callers of UNINTERRUPTED requests, until none of these waits."""
        self.exits.set(_LOOK_FOR_EXITS_S)

    def close(self) -> None:
        self._is_closed = True
        self.exits.close()

    def _leave_if_dying(self, unique: int, looks: int) -> None:
        """Release a caller that is being killed. The kernel interrupts a request only once, perhaps for a harmless signal, so
        check again while it waits. `looks`: the number of further checks for which a dying caller still waits for a change."""
        pending = self._pending.get(unique)
        if pending is None:
            return
        dying = is_dying(pending.caller.pid)
        if dying and (pending.route.on_signal is OnSignal.LEAVES or not looks):
            self._leave(unique, KEEPS_NAME if pending.route.opcode in _DROP_NAMES_AT_EINTR else errno.EINTR)
        elif not self._is_closed:
            asyncio.get_running_loop().call_later(_LOOK_AGAIN_S, self._leave_if_dying, unique, looks - dying)

    def _look_for_exits(self) -> None:
        """Release the callers that the kernel cannot interrupt. Data that they have written is stored later."""
        now_s, is_cut_off = monotonic(), self._port.operations.is_cut_off()
        waiting = {unique: pending for unique, pending in self._pending.items() if pending.route.opcode in UNINTERRUPTED}
        seen_s, self._seen_s = self._seen_s, {unique: self._seen_s.get(unique, now_s) for unique in waiting}
        dying = functools.cache(is_dying)  # one call of a program may be hundreds of requests
        for unique in waiting.keys() & seen_s.keys():  # the others have only just begun, and usually end by themselves
            _, route, ino, request, caller, *_ = waiting[unique]
            pid = caller.pid
            if route.opcode == Opcode.FLUSH:
                is_gone = was_killed(pid) or (is_cut_off and now_s - seen_s[unique] >= EXIT_GRACE_S and is_exiting(pid))
            else:
                is_direct = request.is_direct if route.opcode == Opcode.READ else bool(request.flags & os.O_DIRECT)
                is_gone = is_direct and dying(pid)
            if is_gone:
                self._port.note_failure(ino, request)
                self._leave(unique, errno.EINTR)
        if waiting:
            self.watch_exits()
