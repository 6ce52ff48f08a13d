"""How a replicator answers: each call gets a result or an error exactly once, through a callback or a future."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from keelfs.raft.errors import NotLeader, Refused, ReplicationError, Stopped

#: Receives the result of StateMachine.apply, or a ReplicationError.
Done = Callable[[Any], None]


def settle(future: asyncio.Future[Any], outcome: object) -> None:
    """Complete a future with a result or an error, unless its owner has cancelled it.

    Each future gets its own copy of the exception, because a shared exception would accumulate the tracebacks of all callers.
    """
    if future.done():
        return
    match outcome:
        case NotLeader():
            future.set_exception(NotLeader(outcome.hint))
        case Refused():
            future.set_exception(Refused(outcome.errno, outcome.reason))
        case Stopped():
            future.set_exception(Stopped(outcome.reason))
        case ReplicationError():
            future.set_exception(type(outcome)(*outcome.args))
        case _:
            future.set_result(outcome)
