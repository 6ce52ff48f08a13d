"""Attached volumes share the write buffer of their client."""

from __future__ import annotations

from keelfs.client.blocks.memory import BlockMemory, BorrowedBudget, WriteBudget


def test_an_attached_volume_gets_what_the_others_leave_but_never_nothing() -> None:
    memory = BlockMemory(150)
    whole = WriteBudget(100, memory)
    one, other = (BorrowedBudget(whole, memory, 10) for _ in range(2))
    whole.take(30)
    one.take(70)
    other.take(10)
    assert (one.over, other.over) == (False, False)
    other.take(1)
    assert other.over
    one.give(70)
    other.take(59)
    assert (other.over, whole.lent) == (False, 70)
