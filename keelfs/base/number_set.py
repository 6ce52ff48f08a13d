"""A bounded set of integers. It takes about two bits per member if they are dense, as inode numbers usually are."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, Protocol

PAGE_NUMBERS: Final = 1024
#: Limits a set to 15 MB of memory.
PAGES_MAX: Final = 1 << 16


class PageLog(Protocol):
    """Records each changed page of a NumberSet, so that another process can rebuild the set."""

    def save(self, page: int, bits: int) -> None:
        """Replace a page; remove it if `bits` is 0."""


class NumberSet:
    """A set of integers. `pages` maps page numbers to their bitmaps, and omits empty pages."""

    def __init__(self) -> None:
        self.pages: dict[int, int] = {}
        self.log: PageLog | None = None

    def __bool__(self) -> bool:
        return bool(self.pages)

    def __contains__(self, number: int) -> bool:
        return bool(self.pages.get(number // PAGE_NUMBERS, 0) >> number % PAGE_NUMBERS & 1)

    def __iter__(self) -> Iterator[int]:
        """Yield the numbers in ascending order. Changes during the iteration are allowed, but may be missed."""
        for page in sorted(self.pages):
            bits = self.pages.get(page, 0)
            while bits:
                lowest = bits & -bits
                yield page * PAGE_NUMBERS + lowest.bit_length() - 1
                bits ^= lowest

    def add(self, number: int) -> bool:
        """Add a number. False if the set has no room for it."""
        return self.add_page(number // PAGE_NUMBERS, 1 << number % PAGE_NUMBERS)

    def add_page(self, page: int, bits: int) -> bool:
        """Add the numbers of a bitmap. False if the set has no room for them."""
        old = self.pages.get(page, 0)
        if not old and len(self.pages) >= PAGES_MAX:
            return False
        if (new := old | bits) != old:
            self._put(page, new)
        return True

    def discard_all(self, numbers: Iterable[int]) -> None:
        updated_pages: dict[int, int] = {}
        for number in filter(self.__contains__, numbers) if self.pages else ():
            page, bit = divmod(number, PAGE_NUMBERS)
            updated_pages[page] = updated_pages.get(page, self.pages[page]) & ~(1 << bit)
        for page, bits in updated_pages.items():
            self._put(page, bits)

    def _put(self, page: int, bits: int) -> None:
        if bits:
            self.pages[page] = bits
        else:
            del self.pages[page]
        if self.log is not None:
            self.log.save(page, bits)
