"""Tracks pending requests, and answers them early if their callers are killed or have exited. This *releases* the caller.

A caller that is killed while it waits gets EINTR, and the operation keeps running. A change first gets CHANGE_GRACE_S to
complete, because the kernel unlocks the directory as soon as the request is answered. If the change completes later, unseen.py
cleans up.

Other signals do not interrupt a request (callers.py says why). The exception is a wait for a lock, which is cancelled, and
returns either EINTR or the lock. Other operations are cancelled only when the driver stops.

A program that is exiting cannot be killed any more, but its last close may still wait for data to be stored. A timer releases
the program when the metadata service has been offline for EXIT_GRACE_S, or within two seconds if the exit was caused by a
signal. The same timer releases killed callers of direct I/O, for which the kernel sends no INTERRUPT either.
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
from keelfs.fuseclient.kernel.route_context import RouteContext
from keelfs.fuseclient.kernel.routes import OnSignal, Route

CHANGE_GRACE_S: Final = 2.0
EXIT_GRACE_S: Final = 5.0
_POLL_S: Final = 0.25
_EXIT_POLL_S: Final = 1.0
# The requests for which the kernel may send no INTERRUPT: the last close of an exiting program, and direct I/O.
UNINTERRUPTED: Final = frozenset((Opcode.FLUSH, Opcode.READ, Opcode.WRITE))
_DROP_NAMES_AT_EINTR: Final = frozenset({Opcode.LOOKUP, Opcode.UNLINK, Opcode.RMDIR, Opcode.RENAME, Opcode.RENAME2})


class Attempt(enum.Enum):
    """Whether a pending request has been repeated.

    A request is repeated if a change makes its result outdated while it waits. That happens at most once, because a file that
    keeps changing would otherwise starve it.
    """

    FIRST = enum.auto()
    OUTDATED = enum.auto()  # a READ that must be repeated, because a page drop has skipped its pages
    REPEATED = enum.auto()


class Pending(NamedTuple):
    """A request whose result is awaited."""

    future: asyncio.Future[Any]
    route: Route
    ino: int
    request: Any
    caller: Caller
    ctx: RouteContext
    tick: int  # `KernelNotifier.invalidated.tick` when the wait began
    omitted_tick: int  # `InvalidInodes.tick` when the wait began
    attempt: Attempt = Attempt.FIRST


class CallerWatch:
    """Detects pending requests whose callers are being killed or have exited.

    `release(unique, errno)` answers such a request, and removes it from `pending`.
    """

    def __init__(self, pending: Mapping[int, Pending], ctx: RouteContext, release: Callable[[int, int], None]) -> None:
        self.exits = Alarm(self._check_exits)
        self._pending = pending
        self._ctx = ctx
        self._release = release
        self._seen_s: dict[int, float] = {}  # requests that the kernel might not interrupt, and when a check first saw them
        self._is_closed = False

    def interrupted(self, unique: int) -> None:
        """Watch the caller of a request for which the kernel has sent an INTERRUPT."""
        self._release_if_dying(unique, round(CHANGE_GRACE_S / _POLL_S))

    def watch_exits(self) -> None:
        """Poll the callers of UNINTERRUPTED requests for as long as any such request is pending."""
        self.exits.set(_EXIT_POLL_S)

    def close(self) -> None:
        self._is_closed = True
        self.exits.close()

    def _release_if_dying(self, unique: int, grace_polls: int) -> None:
        """Release a request's caller if it is being killed, and otherwise check again later.

        The kernel interrupts a request only once, perhaps for a harmless signal, so a later kill would go unnoticed without
        polling. If the request is a change, a dying caller is released only after `grace_polls` further checks.
        """
        pending = self._pending.get(unique)
        if pending is None:
            return
        dying = is_dying(pending.caller.pid)
        if dying and (pending.route.on_signal is OnSignal.LEAVES or not grace_polls):
            # After EINTR, the kernel would drop the names in some requests, and detach the mounts below them.
            self._release(unique, KEEPS_NAME if pending.route.opcode in _DROP_NAMES_AT_EINTR else errno.EINTR)
        elif not self._is_closed:
            asyncio.get_running_loop().call_later(_POLL_S, self._release_if_dying, unique, grace_polls - dying)

    def _check_exits(self) -> None:
        """Release the callers that the kernel cannot interrupt. Data that they have written is stored later."""
        now_s = monotonic()
        is_cut_off = self._ctx.operations.is_cut_off()
        waiting = {unique: pending for unique, pending in self._pending.items() if pending.route.opcode in UNINTERRUPTED}
        seen_s = self._seen_s
        self._seen_s = {unique: seen_s.get(unique, now_s) for unique in waiting}
        dying = functools.cache(is_dying)  # cached, because one system call may consist of hundreds of requests
        for unique in waiting.keys() & seen_s.keys():  # skip requests that are new since the last check: most finish soon
            _, route, ino, request, caller, *_ = waiting[unique]
            pid = caller.pid
            if route.opcode == Opcode.FLUSH:
                is_gone = was_killed(pid) or (is_cut_off and now_s - seen_s[unique] >= EXIT_GRACE_S and is_exiting(pid))
            else:
                is_direct = request.is_direct if route.opcode == Opcode.READ else bool(request.flags & os.O_DIRECT)
                is_gone = is_direct and dying(pid)
            if is_gone:
                # To the kernel, EINTR is a failed write, which it may follow with a truncation (truncations.py).
                self._ctx.note_failure(ino, request)
                self._release(unique, errno.EINTR)
        if waiting:
            self.watch_exits()
