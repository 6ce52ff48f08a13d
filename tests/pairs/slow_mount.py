"""A mount that holds back a write, and all requests after it, while a file exists; see `Process.patch`."""

from __future__ import annotations

import os
import re
from pathlib import Path

from keelfs.client.session.session import Session


def held_by(gate: Path) -> bytes:
    """Data that the mount does not send while `gate` exists."""
    return b"<held by %s>" % bytes(gate)


def _is_held(raw: bytes) -> bool:
    return any(map(os.path.exists, re.findall(rb"<held by (.*?)>", raw)))


def patch() -> None:
    next_requests = Session._next_requests  # noqa: SLF001

    def up_to_a_held_one(self: Session) -> list[bytes]:
        waiting, held = self._waiting, []
        while any(_is_held(one.raw) for one in waiting):
            held.append(waiting.pop())
        parts = next_requests(self)
        waiting.extend(reversed(held))
        return parts

    Session._next_requests = up_to_a_held_one  # type: ignore[method-assign]  # noqa: SLF001
