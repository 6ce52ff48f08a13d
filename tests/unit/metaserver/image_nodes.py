"""State machines over layered stores, between which tests send images."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from keelfs.metaserver.replica.applier import Applier, Proposal
from keelfs.metaserver.store.checkpointer import Checkpointer
from keelfs.metaserver.store.errors import StoreError
from keelfs.metaserver.store.layered import LayeredStore
from tests.kit.state_in_memory import MemoryStore

Writes = list[tuple[bytes, bytes | None]]


def write_all(txn: Any, entry: Any) -> list[Any]:
    """A state machine whose items are the writes themselves."""
    for key, value in entry.items:
        if value is None:
            txn.delete(key)
        else:
            txn.put(key, value)
    return []


class Node:
    """A state machine over a store, with a model of its expected state after each entry."""

    def __init__(self, store: LayeredStore | MemoryStore, seed: int = 1) -> None:
        self.store = store
        self.checkpointer: Checkpointer | None = None
        if isinstance(store, LayeredStore):
            self.checkpointer = Checkpointer(store, on_durable=lambda _: None, on_failed=self._on_failed)
        self.failures: list[StoreError] = []
        self.applier = Applier(store, write_all, checkpointer=self.checkpointer)
        self.model: dict[bytes, bytes] = {}
        self.history: dict[int, dict[bytes, bytes]] = {0: {}}
        self.rng = random.Random(seed)

    def _on_failed(self, error: StoreError) -> None:
        self.failures.append(error)

    def apply(self, count: int = 1) -> None:
        for _ in range(count):
            rng = self.rng
            writes: Writes = [
                (b"I%04d" % rng.randrange(400), rng.choice([None, rng.randbytes(rng.randrange(60)), rng.randbytes(5)]))
                for _ in range(rng.randrange(8))
            ]
            if rng.random() < 0.02:
                writes.append((b"Ibig%d" % rng.randrange(3), rng.randbytes(300_000)))
            self.write(writes)

    def write(self, writes: Writes) -> None:
        index = self.store.index_applied + 1
        self.applier.apply(index, 1, b"", Proposal(0, tuple(writes)))  # type: ignore[arg-type]
        for key, value in writes:
            if value is None:
                self.model.pop(key, None)
            else:
                self.model[key] = value
        self.history[index] = dict(self.model)

    def mark(self) -> int:
        index = self.store.index_applied + 1
        self.applier.mark(index, b"")
        self.history[index] = dict(self.model)
        return index

    async def end(self) -> None:
        await self.applier.close()
        if self.checkpointer is not None:
            await self.checkpointer.close()
        self.store.close()
        assert self.failures == []


@pytest.fixture
async def layered(tmp_path: Path) -> AsyncIterator[Node]:
    node = Node(LayeredStore.open(tmp_path / "state"))
    yield node
    await node.end()


@pytest.fixture
async def other(tmp_path: Path) -> AsyncIterator[Node]:
    node = Node(LayeredStore.open(tmp_path / "other"))
    yield node
    await node.end()


def pairs_of(store: LayeredStore | MemoryStore) -> dict[bytes, bytes]:
    return dict(store.full_scan())
