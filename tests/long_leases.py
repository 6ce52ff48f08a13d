"""Sessions as release 0.2 opened them in a crowd."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from keelfs.core.entry import OpenSession
from keelfs.metaserver.replica.writes import Writes
from keelfs.protos.lease_times import LEASE_MAX_S


def open_with_long_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    """New sessions get the longest lease period."""
    call = Writes.call

    def logged(writes: Writes, op: Any, *rest: Any, **named: Any) -> Any:
        if isinstance(op, OpenSession) and op.secret:
            op = replace(op, secret=op.secret + bytes([int(LEASE_MAX_S)]))
        return call(writes, op, *rest, **named)

    monkeypatch.setattr(Writes, "call", logged)
