"""The terms of the log's entries, in memory, as the indexes where each term begins.

A term lasts for thousands of entries, so a few indexes give the term of every entry without disk access. This includes the
*base*, the entry just before the log's first. A leader needs the base's term as `prev_term` when it sends the first entry.
"""

from __future__ import annotations

from bisect import bisect_right


class TermIndex:
    """The terms of the log's entries. Term `_terms[i]` lasts from index `_starts[i]` to the next start. Both lists increase."""

    __slots__ = ("_starts", "_terms")

    def __init__(self, base_index: int, base_term: int) -> None:
        self._starts = [base_index]  # never empty; the first one begins at or before the base
        self._terms = [base_term]

    @property
    def last(self) -> int:
        return self._terms[-1]

    def append(self, index: int, term: int) -> None:
        if term != self._terms[-1]:
            assert term > self._terms[-1]
            self._starts.append(index)
            self._terms.append(term)

    def at(self, index: int) -> int:
        """The term of an entry that the log has, or of its base."""
        return self._terms[bisect_right(self._starts, index) - 1]

    def start(self, index: int) -> int:
        """The first entry known to have the same term as entry `index`."""
        return self._starts[bisect_right(self._starts, index) - 1]

    def truncate(self, index: int) -> None:
        """Forget the terms of the entries after `index`."""
        keep = bisect_right(self._starts, index)
        assert keep, "the base is never cut"
        del self._starts[keep:], self._terms[keep:]

    def trim(self, base_index: int) -> None:
        """Forget the terms of the entries before `base_index`."""
        drop = bisect_right(self._starts, base_index) - 1
        del self._starts[:drop], self._terms[:drop]
        self._starts[0] = max(self._starts[0], base_index)

    def reset(self, base_index: int, base_term: int) -> None:
        self._starts[:] = [base_index]
        self._terms[:] = [base_term]
