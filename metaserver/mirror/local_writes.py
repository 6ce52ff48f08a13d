"""The write queue of a mirror or a proxy, which logs no changes of clients.

Changes by mounts go to the owner of their session (session/forwarding.py). This module serves the mounts without one there.
Their sessions exist only in this node's memory; at another node, these clients start over. Every change is refused with EROFS.
"""

from __future__ import annotations

import errno
import itertools
from collections.abc import Callable
from typing import Final

from keelfs.core import entry as ops
from keelfs.core.entry import Item, Result
from keelfs.core.model import Session
from keelfs.core.volumes import CLUSTER
from keelfs.metaserver.replica.observers import Handler
from keelfs.metaserver.replica.writes import Done, Writes
from keelfs.raft.api import Replicator

#: Local sessions have numbers that no logged session will ever have.
FIRST_SESSION: Final = 1 << 62


class LocalWrites(Writes):
    """Replaces Writes. `why_not`: for a refused change. `on_session` gets each OpenSession and CloseSession."""

    def __init__(self, replicator: Replicator, clock_ns: Callable[[], int], why_not: str, on_session: Handler) -> None:
        super().__init__(replicator, clock_ns)
        self._refusal = Result(errno.EROFS, why_not)
        self._sessions: dict[int, Session] = {}
        self._numbers = itertools.count(FIRST_SESSION + clock_ns())  # a later leader uses other numbers
        self._on_session = on_session

    def session(self, number: int) -> Session | None:
        return self._sessions.get(number)

    def submit(self, item: Item, request: bytes | None, done: Done, volume: int = CLUSTER) -> None:
        if type(item.op) is ops.EndMirror:
            super().submit(item, request, done, volume)
        else:
            done(self._refusal)

    async def call(self, op: ops.Op, *, can_wait: bool = False, by: str = "") -> Result:
        match op:
            case ops.OpenSession():
                number = next(self._numbers)
                self._sessions[number] = Session(number, op.volume, op.root, op.secret, op.client, 0, 0, op.identity)
                return self._tell(op, Result(first=number))
            case ops.CloseSession():
                self._sessions.pop(op.session, None)
                return self._tell(op, Result(count=1))
            case ops.EndMirror():
                return await super().call(op, by=by)
            case _:
                return self._refusal

    def _tell(self, op: ops.Op, result: Result) -> Result:
        self._on_session(Item(0, 0, 0, op), result)
        return result
