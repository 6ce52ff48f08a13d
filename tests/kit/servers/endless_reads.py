"""Makes a read of the server in this process run forever."""

from __future__ import annotations

import time
from typing import Any

import pytest

from keelfs.metaserver.limits import watchdog
from keelfs.metaserver.serving.queries import Queries
from keelfs.protos import meta_pb2 as pb


def burn(seconds: float) -> None:
    until_s = time.thread_time() + seconds
    while time.thread_time() < until_s:
        pass


def make_endless(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Make each readlink stall the server. Returns a list that collects the sessions that send one."""
    real_answer, sessions = Queries.answer, []

    def answer(self: Queries, session: Any, stream: Any, request: pb.Request, kind: str) -> None:
        if kind == "readlink":
            sessions.append(session.id)
            burn(60)
        real_answer(self, session, stream, request, kind)

    monkeypatch.setattr(Queries, "answer", answer)
    monkeypatch.setattr(watchdog, "STALL_S", 0.2)
    return sessions
