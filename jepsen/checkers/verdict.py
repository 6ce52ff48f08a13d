"""What a checker says: nothing, or what is wrong with the few operations that show it."""

from __future__ import annotations

from dataclasses import dataclass

from jepsen.errors import HarnessError
from jepsen.history import Operation


@dataclass(frozen=True, slots=True)
class Violation:
    """`law`: which promise, in a few words. `evidence`: the operations that cannot all be true, by the time of their call."""

    law: str
    what: str
    evidence: tuple[Operation, ...] = ()

    def __str__(self) -> str:
        return "\n".join([f"{self.law}: {self.what}", *(f"  {operation}" for operation in self.evidence)])


class Undecided(HarnessError):
    """The search needs more memory than it may take. This is neither a pass nor a violation."""
