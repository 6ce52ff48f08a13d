"""What `keelfs umount` hears from a mount (storing_status.py)."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from keelfs.admin.mounting.unmounting import Status
from keelfs.fuseclient import storing_status


async def test_all_is_stored_only_when_the_servers_have_every_change(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(storing_status, "INTERVAL_S", 0.01)
    settled = asyncio.get_running_loop().create_future()

    async def store() -> int:
        return 0

    data: Any = SimpleNamespace(store=store, unsaved=lambda: (0, 0))
    meta: Any = SimpleNamespace(connected=True, settled=lambda: settled)
    async with storing_status.storing_status(home / "socket", data, meta):
        reader, writer = await asyncio.open_unix_connection(home / "socket")
        assert not json.loads(await reader.readline())["done"]
        assert not Status(**json.loads(await reader.readline())).stored
        settled.set_result(None)
        last = json.loads((await reader.read()).splitlines()[-1])
        writer.close()
    assert last == {"files": 0, "bytes": 0, "connected": True, "done": True, "failed": 0, "lost": False}
