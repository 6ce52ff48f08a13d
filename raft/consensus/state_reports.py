"""Compares the nodes' digests of their stored state, and finds nodes that differ from a majority. Does no I/O.

The chain digest (agreement.py) detects a node that has *computed* a different result, but not a value that was corrupted on
disk. So from time to time the leader logs a *marker* entry. At the marker, every node computes a digest of its state, or of the
key range that the marker names, and reports it. Rules:

- Reports for the same index are compared. A digest is taken as correct if a strict majority of all voters has reported it.
- Only the newest markers are kept, and only reports of members, so memory is bounded whatever peers send.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

MARKERS_MAX: Final = 8


class StateReports:
    def __init__(self) -> None:
        self._marks: dict[int, dict[str, bytes]] = {}  # by index: the digest of each node

    def report(self, name: str, index: int, digest: bytes) -> None:
        """Record the digest of `name` at the marker `index`. The first report counts: a state at an index never changes."""
        self._marks.setdefault(index, {}).setdefault(name, digest)
        while len(self._marks) > MARKERS_MAX:
            del self._marks[min(self._marks)]

    def at(self, index: int) -> dict[str, bytes]:
        """The reported digests by name."""
        return dict(self._marks.get(index, {}))

    def forget(self, name: str) -> None:
        """Drop a node's reports, after its disk was replaced."""
        for reports in self._marks.values():
            reports.pop(name, None)

    def judge(self, index: int, voters: frozenset[str]) -> frozenset[str]:
        """The nodes that differ from a majority; empty when no majority agrees."""
        reports = self._marks.get(index, {})
        votes = Counter(digest for name, digest in reports.items() if name in voters)
        majority_digest, count = votes.most_common(1)[0] if votes else (b"", 0)
        if count * 2 <= len(voters):
            return frozenset()
        return frozenset(name for name, digest in reports.items() if digest != majority_digest)
