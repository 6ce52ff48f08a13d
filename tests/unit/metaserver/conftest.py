from __future__ import annotations

import pytest

from keelfs.metaserver.lease.table import LeaseTable


@pytest.fixture
def short_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the wait for a leaseholder whose stream has ended from 5 s to 0.2 s.

    No other lease is revoked. These tests' peers never renew, so a short stall of the machine would cost them theirs.
    """
    revoke = LeaseTable._revoke_when_logged

    def revoke_if_gone_and_awaited(table: LeaseTable, number: int, *arguments) -> None:
        session = table._sessions.get(number)
        if (session is None or session.stream is None) and any(recalled == number for recalled, _ in table._recalls):
            revoke(table, number, *arguments)

    monkeypatch.setattr(LeaseTable, "_revoke_when_logged", revoke_if_gone_and_awaited)
    for module in ("leader.leasing", "lease.table", "serving.session_streams"):
        monkeypatch.setattr(f"keelfs.metaserver.{module}.LEASE_S", 0.2)
