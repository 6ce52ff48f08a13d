"""Decides which changes a leader may have taken with it. Only the loss of these is excused, and only if their mount fails too.

ELECTION  an operation of the nemesis: at some time during it, a leader has lost office
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from jepsen.history import NEMESIS, Operation

ELECTION: Final = "election"
#: A leader logs a change after holding it for a second. The rest allows for a busy machine.
LOGGED_S: Final = 2.5


class Elections:
    def __init__(self, operations: Iterable[Operation]) -> None:
        self._elections = [operation for operation in operations if (operation.client, operation.op) == (NEMESIS, ELECTION)]

    def any_between(self, from_s: float, until_s: float) -> bool:
        return any(election.called <= until_s and from_s <= election.returned for election in self._elections)

    def is_at_risk(self, change: Operation) -> bool:
        """Whether the leader that answered a change may have lost office before it had to log it."""
        return self.any_between(change.called, change.returned + LOGGED_S)


def of_programs(operations: Iterable[Operation]) -> list[Operation]:
    return [operation for operation in operations if operation.client != NEMESIS]
