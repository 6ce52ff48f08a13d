"""A growing Bloom filter of a directory's names, at two bytes per name: tells which names certainly do not exist.

The names of a directory with a million entries are too many to cache, but a program that fills it looks every name up before
creating it. A name that is not in the filter does not exist; for any other name, ask the server. Names are never removed.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

_BITS_PER_NAME: Final = 16
_FIRST_NAMES: Final = 1 << 16


class NameFilter:
    __slots__ = ("_layers", "_mask", "_remaining")

    def __init__(self, names: Iterable[bytes] = ()) -> None:
        expected = len(names) * 2 if isinstance(names, dict | set | list) else 0
        self._layers: list[tuple[bytearray, int]] = []
        self._grow(max(_FIRST_NAMES, expected))
        for name in names:
            self.add(name)

    def add(self, name: bytes) -> None:
        if not self._remaining:
            self._grow(2 * (self._mask + 1) // _BITS_PER_NAME)
        self._remaining -= 1
        bits, mask = self._layers[-1]
        first = hash(name)
        step = (first >> 32) | 1
        for position in (first, first + step, first + 2 * step, first + 3 * step):
            position &= mask
            bits[position >> 3] |= 1 << (position & 7)

    def __contains__(self, name: bytes) -> bool:
        first = hash(name)
        step = (first >> 32) | 1
        for bits, mask in self._layers:
            for position in (first, first + step, first + 2 * step, first + 3 * step):
                position &= mask
                if not bits[position >> 3] >> (position & 7) & 1:
                    break
            else:
                return True
        return False

    def _grow(self, names: int) -> None:
        self._remaining = 1 << (names - 1).bit_length()
        self._mask = self._remaining * _BITS_PER_NAME - 1
        self._layers.append((bytearray((self._mask + 1) >> 3), self._mask))
