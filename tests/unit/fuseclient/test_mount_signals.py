"""How a mount's driver is stopped."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from unittest.mock import AsyncMock, Mock

import pytest

from keelfs.fuseclient import mount


async def test_two_signals_unmount_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    handlers: dict[int, Callable[[], object]] = {}
    monkeypatch.setattr(asyncio.get_running_loop(), "add_signal_handler", handlers.__setitem__)
    driver = AsyncMock(ready=asyncio.Event())
    driver.serve.side_effect = lambda: [handler() for handler in handlers.values()]
    await mount._serve_driver(driver, lambda: None)
    assert driver.stop.await_count == 1


async def test_the_driver_stops_serving_if_announcing_the_mount_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(asyncio.get_running_loop(), "add_signal_handler", Mock())
    driver, before = AsyncMock(ready=asyncio.Event()), asyncio.all_tasks()
    driver.serve.side_effect = asyncio.Event().wait
    driver.ready.set()
    with pytest.raises(BrokenPipeError):
        await mount._serve_driver(driver, Mock(side_effect=BrokenPipeError))
    assert asyncio.all_tasks() == before
