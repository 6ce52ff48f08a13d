"""The standby connections at a node (docs/internals/proxies.md, "Standby connections").

A session's secret authorizes only one idle connection. A later attach on that connection is checked like any other.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

#: Adding a standby connection checks this many older ones, and closes them if their sessions have ended.
_CHECKS_PER_ADD: Final = 2


class StandbyConnection(Protocol):
    def abort(self) -> None: ...


class _Standby(NamedTuple):
    connection: StandbyConnection
    secret: bytes


class Standbys:
    """A node's standby connections. `may_stand_by(session, secret)` decides whether a session may have one here."""

    def __init__(self, may_stand_by: Callable[[int, bytes], bool]) -> None:
        self._may_stand_by = may_stand_by
        self._by_session: OrderedDict[int, _Standby] = OrderedDict()  # the least recently checked one first

    def __len__(self) -> int:
        return len(self._by_session)

    def add(self, session: int, secret: bytes, connection: StandbyConnection) -> bool:
        """Register a session's standby connection, and close its previous one. Returns False if `may_stand_by` refuses."""
        if not self._may_stand_by(session, secret):
            return False
        if (earlier := self._by_session.pop(session, None)) is not None:
            earlier.connection.abort()
        for _ in range(min(_CHECKS_PER_ADD, len(self))):
            number, oldest = next(iter(self._by_session.items()))
            if self._may_stand_by(number, oldest.secret):
                self._by_session.move_to_end(number)
            else:
                self.close_one()
        self._by_session[session] = _Standby(connection, secret)
        return True

    def remove(self, session: int, connection: StandbyConnection) -> None:
        """Unregister a standby connection, because it has closed or is now being used for an attach."""
        if (standby := self._by_session.get(session)) is not None and standby.connection is connection:
            del self._by_session[session]

    def close_one(self) -> bool:
        """Close one standby connection. False if there is none."""
        if not self._by_session:
            return False
        self._by_session.popitem(last=False)[1].connection.abort()
        return True
