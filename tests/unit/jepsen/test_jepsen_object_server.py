"""The lab's object store fails in the requested way, and counts the affected requests."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Any

import pytest

from jepsen import object_server
from jepsen.object_server import Troubled

TIMES = 60


class Store:
    """The application behind the trouble, and the connection of who asks."""

    def __init__(self, home: Path) -> None:
        self.trouble = home / "trouble"
        self.met = home / "trouble.met"
        self.trouble.touch()
        self.met.touch()
        self.done = 0
        self.closed = 0
        self.app = Troubled(self._answer, self.trouble)

    def _answer(self, environ: dict[str, Any], start_response: Any) -> list[bytes]:
        self.done += 1
        start_response("200 OK", [])
        return [b"fine"]

    def shutdown(self, how: int) -> None:
        self.closed += 1

    def ask(self) -> str:
        told: list[str] = []
        b"".join(self.app({"werkzeug.socket": self}, lambda status, headers: told.append(status)))
        return told[0]


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return Store(tmp_path)


def test_a_healthy_one(store: Store) -> None:
    assert {store.ask() for _ in range(TIMES)} == {"200 OK"}
    assert store.met.stat().st_size == 0


def test_one_that_refuses(store: Store) -> None:
    """Some of what it refuses has been done."""
    store.trouble.write_text(object_server.ERRORS)
    said = [store.ask() for _ in range(TIMES)]
    refused = said.count("503 Slow Down")
    assert 0 < refused < TIMES
    assert store.met.stat().st_size == refused
    assert TIMES - refused < store.done < TIMES


def test_one_that_breaks_off(store: Store) -> None:
    store.trouble.write_text(object_server.BROKEN)
    for _ in range(TIMES):
        store.ask()
    assert 0 < store.closed == store.met.stat().st_size < TIMES


def test_one_that_stalls_until_it_is_mended(store: Store) -> None:
    store.trouble.write_text(object_server.STALLS)
    said: list[str] = []
    asker = threading.Thread(target=lambda: said.append(store.ask()))
    asker.start()
    asker.join(0.3)
    assert said == []
    store.trouble.write_text("")
    asker.join(30)
    assert said == ["200 OK"]
    assert store.met.stat().st_size == 1
