"""Where the check keeps what grows with the state, and who does its work.

This one uses memory and the calling process. `keelfs fsck` brings one with temporary files and several processes.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import Literal, Protocol, TypeVar

Code = Literal["B", "H", "I", "Q"]

_P = TypeVar("_P")
_T = TypeVar("_T")


class Runs(Protocol):
    """A list of byte strings."""

    def append(self, run: memoryview, /) -> None: ...

    def __iter__(self) -> Iterator[memoryview]: ...


class Workspace:
    """Where a check keeps its data and does its work. `part_keys`: how many keys or records it takes at a time."""

    def __init__(self, part_keys: int = 1 << 18) -> None:
        self.part_keys = part_keys

    def column(self, code: Code, rows: int) -> memoryview:
        """An array of zeros."""
        return self.zeros(rows * struct.calcsize(code)).cast(code)

    def zeros(self, size: int) -> memoryview:
        return memoryview(bytearray(size))

    def runs(self) -> Runs:
        return list[memoryview]()

    def map(self, title: str, work: Callable[[_P], Iterable[_T]], parts: Sequence[_P]) -> Iterator[_T]:
        """The plain data that `work` yields for each part, in order. Parts may run at once, in other processes. So `work` may
        change only two things: it may append to `runs`, and write cells of columns that no other part writes."""
        return chain.from_iterable(map(work, parts))
