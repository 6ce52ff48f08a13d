"""A node for tests of the client port."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


@dataclass
class LoneNode:
    """A ServingNode without a cluster. `current` returns the object that serves streams, or an Ending."""

    current: Callable[[], Any]

    def proxy(self, *, if_in_use: bool) -> None:
        return None

    async def reaches_leader(self) -> bool:
        return False

    def is_own_node(self, caller: object) -> bool:
        return False

    def downlinks(self) -> None:
        return None

    def may_stand_by(self, session: int, secret: bytes) -> bool:
        return False
