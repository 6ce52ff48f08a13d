"""Handles the node's events: applies committed entries, answers calls, and tracks the node's role and membership.

Rules:
- An event only queues its handler, which NodeDriver runs later. So the role and the membership here are those of the last
  handled event. They are consistent with the applied state, while the RaftNode may already have newer ones.
- `on_leading(True)` is called when this node has applied the first entry of its own term, because the state then holds all
  writes that earlier leaders have acknowledged. `on_leading(False)` is called after all calls of that leadership have been
  answered.
- After a failure nothing is applied any more, and all open and all later calls get Stopped.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from keelfs.base.log import get_logger
from keelfs.raft.api import UNFINISHED, StateMachine
from keelfs.raft.cluster.calls import PendingCall, PendingCalls
from keelfs.raft.cluster.driver import NodeDriver
from keelfs.raft.errors import ReplicationError, StateWrong, Stopped
from keelfs.raft.log.record import DATA, MARKER, NOOP, LogEntry
from keelfs.raft.membership import Membership
from keelfs.raft.peer.peer_transport import PeerTransport

log = get_logger(__name__)


class RoleState(NamedTuple):
    """A node's role, the leader that it knows, and its term."""

    role: str
    leader: str | None
    term: int


class EventHandler:
    """Implements NodeEvents."""

    def __init__(
        self,
        name: str,
        state: StateMachine,
        calls: PendingCalls,
        driver: NodeDriver,
        transport: PeerTransport,
        membership: Membership,
        failed: asyncio.Future[ReplicationError],
        on_state_wrong: Callable[[str], None],
    ) -> None:
        self.role_state = RoleState("follower", None, 0)
        self.membership = membership
        self.leading = False
        self._name = name
        self._state = state
        self._calls = calls
        self._driver = driver
        self._events = driver.events
        self._failed = failed
        self._transport = transport
        self._on_state_wrong = on_state_wrong
        self._broken = False

    # -- the node's events -----------------------------------------------------------------------------------------------------

    def committed(self, entries: Sequence[tuple[LogEntry, object | None]]) -> None:
        self._events.extend([partial(self._apply, entry, token) for entry, token in entries])

    def rejected(self, token: object, error: ReplicationError) -> None:
        self._events.append(partial(self._calls.answer, token, error))

    def read_ready(self, token: object, index: int) -> None:
        self._events.append(partial(self._calls.hold_read, token, index))

    def changed(self, token: object, membership: Membership) -> None:
        self._events.append(partial(self._calls.answer, token, membership))

    def transferred(self, token: object, leader: str) -> None:
        self._events.append(partial(self._calls.answer, token, leader))

    def role(self, role: str, leader: str | None, term: int) -> None:
        self._events.append(partial(self._role_changed, role, leader, term))

    def membership_changed(self, membership: Membership) -> None:
        self._events.append(partial(self._membership_changed, membership))

    def halted(self, error: ReplicationError) -> None:
        if isinstance(error, StateWrong):
            # Mark the data directory as diverged right away, because the process may exit before the queued event is handled.
            self._on_state_wrong(str(error))
        self._events.append(partial(self.fail, error))

    # -- their handlers --------------------------------------------------------------------------------------------------------

    def _apply(self, entry: LogEntry, token: object | None) -> None:
        if self._broken:
            return
        try:
            self._finish(entry, token, self._apply_one(entry, token))
        except Exception as error:
            # Skipping the entry would make this replica diverge, and retrying it would repeat its side effects (hazard E11 in
            # docs/internals/raft.md).
            log.exception("applying entry %d failed; the node stops", entry.index)
            stopped = Stopped(f"applying entry {entry.index} failed: {error!r}")
            stopped.__cause__ = error
            self.fail(stopped)

    def _finish(self, entry: LogEntry, token: object | None, result: object) -> None:
        """Answer the entry's proposer, or queue the entry again if the state machine has not finished it."""
        if isinstance(result, asyncio.Future):
            self._driver.awaited, result = result, UNFINISHED
        if result is UNFINISHED:
            # Requeue the entry at the front, so that later events cannot overtake it while the loop does other work.
            self._events.appendleft(partial(self._apply, entry, token))
            return
        self._driver.applied.append((entry.index, self._state.digest))
        if token is not None:
            self._calls.answer(token, result)

    def _apply_one(self, entry: LogEntry, token: object | None) -> object:
        if entry.kind == DATA:
            hint = token.hint if isinstance(token, PendingCall) else None
            return self._state.apply(entry.index, entry.term, entry.payload, hint)
        if entry.kind == MARKER:
            self._state.mark(entry.index, entry.payload)
        else:
            # Internal entries must advance the applied index too, or it would no longer match the log (hazard E22).
            self._state.skip(entry.index)
            if entry.kind == NOOP and self.role_state.role == "leader" and entry.term == self.role_state.term:
                self._set_leading(True)  # the state now holds everything that earlier leaders acknowledged
        return entry.index

    def _role_changed(self, role: str, leader: str | None, term: int) -> None:
        before, self.role_state = self.role_state, RoleState(role, leader, term)
        if before.role == "leader" and (role != "leader" or term != before.term):
            self._set_leading(False)
        log.info("%s: %s in term %d, leader %s", self._name, role, term, leader or "unknown")

    def _set_leading(self, leading: bool) -> None:
        if leading != self.leading:
            self.leading = leading
            self._driver.owner.on_leading(leading)

    def _membership_changed(self, membership: Membership) -> None:
        self.membership = membership
        self._transport.reconcile()

    def fail(self, error: ReplicationError) -> None:
        """Stop permanently, and report the error to the replicator through the future `failed`."""
        if not self._broken:
            self.abort(str(error))
            # The node stops sending, so that the others elect a new leader.
            self._driver.input(self._driver.node.halt, error)
        if not self._failed.done():
            self._failed.set_result(error)

    def abort(self, reason: str) -> None:
        """Stop applying entries, and fail all calls with Stopped."""
        self._broken = True
        self._calls.fail_all(reason)
        self._set_leading(False)
