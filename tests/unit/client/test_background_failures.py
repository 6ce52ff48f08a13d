"""The failure of a client's background task is logged."""

from __future__ import annotations

import contextlib
from unittest.mock import AsyncMock, Mock

import pytest

from keelfs.client import assembly
from tests.kit.waiting import until


async def test_the_failure_of_the_certificate_watch_is_logged(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Otherwise a mount would silently stop following renewed certificates."""
    run = AsyncMock(side_effect=ValueError("boom"))
    monkeypatch.setattr(assembly, "CertificateWatch", lambda *_: Mock(run=run))
    async with contextlib.AsyncExitStack() as stack:
        assembly._follow_credentials(Mock(), Mock(), stack)
        await until(lambda: run.await_count)
    assert "ValueError: boom" in caplog.text
