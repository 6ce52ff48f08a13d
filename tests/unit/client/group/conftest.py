"""The fixture that most tests of cache groups use."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.unit.client.group.group_scene import Scene, staged


@pytest.fixture
async def scene(home: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scene]:
    monkeypatch.setattr("keelfs.client.group.relay.LINGER_S", 0)
    for name in ("PAUSE_S", "UNFIT_PAUSE_S"):  # so that no ping clears a failure before the test checks it
        monkeypatch.setattr(f"keelfs.client.group.peers.{name}", 300)
    async with staged(home) as group_scene:
        yield group_scene
