"""The results of a checker: violations with their evidence, or `Undecided`."""

from __future__ import annotations

from dataclasses import dataclass

from jepsen.errors import HarnessError
from jepsen.history import Operation


@dataclass(frozen=True, slots=True)
class Violation:
    """An anomaly in a history.

    `law` names the violated property, and `what` describes the anomaly. `evidence` has the operations that contradict each
    other, in invocation order.
    """

    law: str
    what: str
    evidence: tuple[Operation, ...] = ()

    def __str__(self) -> str:
        return "\n".join([f"{self.law}: {self.what}", *(f"  {operation}" for operation in self.evidence)])


class Undecided(HarnessError):
    """A checker reached no verdict, because the search is too large or the history proves nothing.

    This is neither a pass nor a violation, like Jepsen's `:unknown`.
    """
