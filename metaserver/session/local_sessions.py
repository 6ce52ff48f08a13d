"""Local sessions, which a mirror or a proxy opens for mounts that have no session at the source or the leader (forwarding.py).

These sessions are read-only, and exist only in this node's memory. A client that moves to another node needs a new session.
"""

from __future__ import annotations

import itertools
from typing import Final

from keelfs.core import entry as ops
from keelfs.core.entry import Item, Result
from keelfs.core.model import SessionRecord
from keelfs.metaserver.replica.observers import Observers

#: Local sessions have numbers that no logged session will ever have.
FIRST_SESSION: Final = 1 << 62


class LocalSessions:
    """Implements SessionLog. `observers` are notified as if the operations were logged."""

    def __init__(self, now_ns: int) -> None:
        self.records: Final[dict[int, SessionRecord]] = {}
        self.observers: Final = Observers()
        # Start from the time, so that a later leader does not reuse numbers.
        self._numbers = itertools.count(FIRST_SESSION + now_ns)

    async def call(self, op: ops.Op) -> Result:
        if isinstance(op, ops.NoteTenant):  # only the owner of the volume can note that
            return Result()
        if isinstance(op, ops.OpenSession):
            number = next(self._numbers)
            self.records[number] = SessionRecord(
                number, op.volume, op.root, op.secret, op.client, 0, 0, op.identity, stateless=op.stateless
            )
            # As for a logged OpenSession, `first` carries the new session's number.
            result = Result(first=number)
        else:
            assert isinstance(op, ops.CloseSession)
            self.records.pop(op.session, None)
            result = Result(count=1)
        self.observers.notify([Item(0, 0, 0, op)], [result])
        return result
