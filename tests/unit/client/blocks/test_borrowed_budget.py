"""Attached volumes share the write buffer of their client."""

from __future__ import annotations

from keelfs.client.blocks.memory import BlockMemory, BorrowedBudget, WriteBudget


def test_an_attached_volume_gets_the_unused_buffer_and_at_least_its_minimum() -> None:
    memory = BlockMemory(150)
    whole = WriteBudget(100, memory)
    first, second = (BorrowedBudget(whole, memory, 10) for _ in range(2))
    whole.take(30)
    first.take(70)
    second.take(10)
    assert (first.over, second.over) == (False, False)
    second.take(1)
    assert second.over
    first.give(70)
    second.take(59)
    assert (second.over, whole.lent) == (False, 70)
