"""Clients of the simulated cluster. Each runs one operation at a time, retries it on any node, and records a history.

A command keeps its (session, seq) across retries, so it is safe to resend after any error. A client that gives up starts a new
session, because the old command may still be in flight. Its history then has a call without an answer.

`Admin` requests membership changes and leadership transfers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from keelfs.raft.errors import NotLeader, ReplicationError
from tests.sim.history import Call
from tests.sim.kv import Command, Op
from tests.sim.setting import Answer, Attempt, Change

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.sim.cluster import Cluster
    from tests.sim.process import Process

ATTEMPT_TIMEOUT_S = 1.0  # after this time, an attempt counts as lost
KEYS = ("n0", "n1", "list0", "cas0")
PADDINGS = (0, 0, 0, 0, 0, 0, 20, 150, 900, 2500)


class Client:
    def __init__(self, cluster: Cluster, number: int, pause_s: float, timeout_s: float) -> None:
        self.cluster = cluster
        self.world = cluster.world
        self.name = f"c{number}"
        self.rng = self.world.rng(self.name)
        self.history: list[Call] = []
        self.stopped = False
        self._number = number
        self._pause_s = pause_s
        self._timeout_s = timeout_s
        self._sessions = 0
        self._seq = 0
        self._target: str | None = None
        self._new_session()
        self._schedule_next()

    def _new_session(self) -> None:
        self._sessions += 1
        self._session = self._number * 1000 + self._sessions
        self._seq = 0

    def _schedule_next(self) -> None:
        self.world.after(self.rng.expovariate(1 / self._pause_s), self._begin)

    def _begin(self) -> None:
        if not self.stopped:
            self.run(self._choose())

    def _choose(self) -> Op:
        rng, key = self.rng, self.rng.choice(KEYS)
        if rng.random() < 0.35:
            return Op("read", key)
        if key.startswith("list"):
            return Op("append", key, f"{self.name}.{len(self.history)}")
        if key.startswith("cas"):
            return Op("cas", key, str(rng.randrange(3)), str(rng.randrange(3)))
        return Op("add", key, "1")

    def run(self, op: Op) -> Call:
        """Start `op`, which is retried until it is answered or times out. Return its call in the history."""
        call = Call(self.name, op, self.world.now)
        self.history.append(call)
        command = None
        if op.kind != "read":
            self._seq += 1
            command = Command(self._session, self._seq, op, self.rng.choice(PADDINGS))
        _PendingCall(self, call, command, self.world.now + self._timeout_s).send()
        return call

    def finish_call(self, call: Call, command: Command | None, answer: Answer | None) -> None:
        if answer is None:
            self._new_session()
        else:
            assert isinstance(answer, int | tuple)
            if command is not None:
                self.cluster.laws.acknowledged(command, answer)
            call.answer, call.returned_at = answer, self.world.now
        self.world.trace(f"{self.name}: {' '.join(call.op)} -> {answer}")
        self._schedule_next()

    def target(self) -> Process | None:
        """Choose a running node for the next attempt, preferably the one that the last leader hint named."""
        names = [name for name, seat in self.cluster.seats.items() if seat.process is not None]
        if self._target not in names or self.rng.random() < 0.1:
            self._target = self.rng.choice(names) if names else None
        return self.cluster.seats[self._target].process if self._target else None

    def on_error(self, error: ReplicationError) -> float:
        """Follow the error's leader hint, if any, and return the delay in seconds before the next attempt."""
        hint = error.hint if isinstance(error, NotLeader) else None
        self._target = hint.split(":")[0] if hint else None
        return 0.002 if hint else self.rng.uniform(0.02, 0.2)


class _PendingCall:
    """A call and its retries. An answer to any attempt completes the call, even if a later attempt has started."""

    def __init__(self, client: Client, call: Call, command: Command | None, deadline: float) -> None:
        self.client, self.call, self.command, self.deadline = client, call, command, deadline
        self.done = False
        self.attempts = 0

    def send(self) -> None:
        client = self.client
        if self.done:
            return
        if client.world.now > self.deadline:
            self._end(None)
            return
        self.attempts += 1
        number = self.attempts
        client.world.after(ATTEMPT_TIMEOUT_S, lambda: self._retry(number))
        process = client.target()
        if process is not None and client.rng.random() > client.cluster.client_loss:
            attempt = Attempt(lambda answer: self._send_answer(number, answer), self.call.op, self.command)
            client.world.after(client.rng.random() * 0.001, lambda: self._deliver_request(process, attempt))

    def _deliver_request(self, process: Process, attempt: Attempt) -> None:
        if process.alive:
            process.ask(attempt)

    def _send_answer(self, number: int, answer: Answer) -> None:
        client = self.client
        if client.rng.random() >= client.cluster.client_loss:
            client.world.after(client.rng.random() * 0.001, lambda: self._receive_answer(number, answer))

    def _receive_answer(self, number: int, answer: Answer) -> None:
        if self.done:
            return
        if not isinstance(answer, ReplicationError):
            self._end(answer)
        elif number == self.attempts:
            self.client.world.after(self.client.on_error(answer), lambda: self._retry(number))

    def _retry(self, number: int) -> None:
        if number == self.attempts:
            if not self.done:
                self.client._target = None if self.attempts % 2 else self.client._target
            self.send()

    def _end(self, answer: Answer | None) -> None:
        self.done = True
        self.client.finish_call(self.call, self.command, answer)


class Admin:
    """Sends membership changes and leadership transfers to the current leader, and collects the outcomes in `done`."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.done: list[Answer] = []

    def change(self, change: Change, *, force: bool = False, then: Callable[[Answer], None] | None = None) -> None:
        """Request a membership change, without retries.

        `then` is called with "changed" or the error. It is never called if the leader dies.
        """
        leader = self.cluster.leader()
        if leader is None:
            self.done.append("no leader")
            return
        leader.change(change, Attempt(lambda answer: self._record_answer(answer, then)), force=force)

    def transfer(self, name: str = "", then: Callable[[Answer], None] | None = None) -> None:
        leader = self.cluster.leader()
        if leader is None:
            self.done.append("no leader")
            return
        leader.transfer(name, Attempt(lambda answer: self._record_answer(answer, then)))

    def _record_answer(self, answer: Answer, then: Callable[[Answer], None] | None) -> None:
        self.done.append(answer)
        self.cluster.world.trace(f"admin: {answer}")
        if then is not None:
            then(answer)
