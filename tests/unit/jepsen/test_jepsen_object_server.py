"""The lab's object store fails in the requested way, and counts the affected requests."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Any

import pytest

from jepsen import object_server
from jepsen.object_server import FaultInjector

TIMES = 60


class Store:
    """Acts both as the application behind the fault injector and as the client's socket."""

    def __init__(self, home: Path) -> None:
        self.fault_file = home / "trouble"
        self.hits_file = home / "trouble.met"
        self.fault_file.touch()
        self.hits_file.touch()
        self.executed = 0
        self.closed = 0
        self.app = FaultInjector(self._answer, self.fault_file)

    def _answer(self, environ: dict[str, Any], start_response: Any) -> list[bytes]:
        self.executed += 1
        start_response("200 OK", [])
        return [b"fine"]

    def shutdown(self, how: int) -> None:
        self.closed += 1

    def request(self) -> str:
        statuses: list[str] = []
        b"".join(self.app({"werkzeug.socket": self}, lambda status, headers: statuses.append(status)))
        return statuses[0]


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return Store(tmp_path)


def test_a_healthy_store_answers_every_request(store: Store) -> None:
    assert {store.request() for _ in range(TIMES)} == {"200 OK"}
    assert store.hits_file.stat().st_size == 0


def test_a_failing_store_answers_some_requests_with_503(store: Store) -> None:
    """Some of the requests that get an error have been executed nevertheless."""
    store.fault_file.write_text(object_server.ERRORS)
    statuses = [store.request() for _ in range(TIMES)]
    refused = statuses.count("503 Slow Down")
    assert 0 < refused < TIMES
    assert store.hits_file.stat().st_size == refused
    assert TIMES - refused < store.executed < TIMES


def test_the_broken_store_fault_closes_only_some_connections(store: Store) -> None:
    store.fault_file.write_text(object_server.BROKEN)
    for _ in range(TIMES):
        store.request()
    assert 0 < store.closed == store.hits_file.stat().st_size < TIMES


def test_a_stalled_store_answers_once_the_fault_ends(store: Store) -> None:
    store.fault_file.write_text(object_server.STALLS)
    statuses: list[str] = []
    client = threading.Thread(target=lambda: statuses.append(store.request()))
    client.start()
    client.join(0.3)
    assert statuses == []
    store.fault_file.write_text("")
    client.join(30)
    assert statuses == ["200 OK"]
    assert store.hits_file.stat().st_size == 1
