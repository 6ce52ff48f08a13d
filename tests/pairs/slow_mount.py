"""A mount that holds back a write, and all requests after it, while a file exists; see `Process.patch`.

The write still gets its early reply, so its call returns.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from keelfs.client.session.session import Session


def held_by(gate: Path) -> bytes:
    """Data that the mount does not write back while `gate` exists."""
    return b"<held by %s>" % bytes(gate)


def _is_held(raw: bytes) -> bool:
    return any(map(os.path.exists, re.findall(rb"<held by (.*?)>", raw)))


def patch() -> None:
    next_requests = Session._next_requests  # noqa: SLF001

    def requests_before_the_gate(self: Session) -> list[bytes]:
        waiting, held_back = self._waiting, []
        while any(_is_held(request.raw) for request in waiting):
            held_back.append(waiting.pop())
        parts = next_requests(self)
        waiting.extend(reversed(held_back))
        return parts

    Session._next_requests = requests_before_the_gate  # type: ignore[method-assign]  # noqa: SLF001
