"""Fixtures for a file system on an in-process metadata service."""

from __future__ import annotations

import pytest

from keelfs.client.filesystem import FileSystem
from tests.kit.client.local_meta import LocalMeta
from tests.kit.client.local_mount import mount


@pytest.fixture
async def meta() -> LocalMeta:
    return LocalMeta()


@pytest.fixture
async def fs(meta: LocalMeta) -> FileSystem:
    return mount(meta)


@pytest.fixture
def long_hold(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the leader's timer from logging held changes, for tests that hold a batch or a pack back."""
    monkeypatch.setattr("keelfs.metaserver.lease.held_changes.HOLD_S", 3600)
