"""Limits speculative work, such as prefetching, according to how much of it turns out to be useful."""

from __future__ import annotations


class Credit:
    """A balance of at most `limit`. Speculative work spends credit, and using its results earns credit."""

    __slots__ = ("_balance", "_limit")

    def __init__(self, limit: float, balance: float = 0) -> None:
        self._limit = limit
        self._balance = min(balance, limit)

    def __bool__(self) -> bool:
        """Whether more work may start. Any positive balance suffices, even if the work costs more."""
        return self._balance > 0

    def earn(self, amount: float) -> None:
        self._balance = min(self._balance + amount, self._limit)

    def spend(self, amount: float) -> None:
        self.earn(-amount)
