"""Searches the changelog backwards, for a bounded time.

The changelog can be read only forwards, and an entry holds one change or thousands. So the search reads windows of entries,
from the newest on. It widens them while they are cheap, and abandons one that is too expensive for a narrower one.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from keelfs.admin_client import AdminClient
from keelfs.changes import Change, Position
from keelfs.protos import changelog_pb2

SHOWN_MAX: Final = 50
SEARCH_S: Final = 0.5
_WINDOW_S: Final = 0.2
_FIRST_WIDTH: Final = 16
_GROWTH: Final = 4


class ChangeQuery(NamedTuple):
    volume: str  # "" = all
    path: bytes
    text: str  # every word must occur in the operation, a path, the identity or the client
    before: Position | None  # None = from the newest


class FoundChanges(NamedTuple):
    changes: list[Change]  # the newest first
    older: Position | None  # where to continue; None: the search has reached the oldest record
    has_gap: bool  # the searched part includes a period in which this cluster was a mirror


def search(client: AdminClient, wanted: ChangeQuery, clock: Callable[[], float]) -> FoundChanges:
    """Search the changelog backwards for matching changes, for a limited time. Raises ClientError."""
    kept, ends_s = client.changelog_stat(wanted.volume), clock() + SEARCH_S
    before = wanted.before or Position(kept.last)
    start = end = min(before.index if before.item else before.index - 1, kept.last)
    oldest, width, words = max(kept.first, 1), _FIRST_WIDTH, wanted.text.lower().split()
    found: list[changelog_pb2.Change] = []
    has_gap = False
    while end >= oldest and len(found) <= SHOWN_MAX and (clock() < ends_s or end == start):
        after = max(end - width, oldest - 1)
        request = changelog_pb2.WatchRequest(
            volume=wanted.volume, raw_path=wanted.path, effective_only=True, once=True, after=after, until=end
        )
        window: list[changelog_pb2.Change] = []
        pieces = client.watch(request)
        next(pieces)  # only the position; the round trip says nothing about the window's cost
        began_s = clock()
        for told in pieces:
            has_gap |= told.has_gap
            window += [one for one in told.changes if (one.index, one.item) < before and _matches(one, words)]
            if width > 1 and told.index < end and clock() > began_s + _WINDOW_S:
                width = max(width // _GROWTH**2, 1)
                break
        else:
            found += reversed(window)
            end, width = after, width * _GROWTH if clock() < began_s + _WINDOW_S / _GROWTH else width
    changes = list(map(Change.of, found[:SHOWN_MAX]))
    if len(found) > SHOWN_MAX:
        return FoundChanges(changes, changes[-1].position, has_gap)
    return FoundChanges(changes, Position(end + 1, 0) if end >= oldest else None, has_gap)


def _matches(change: changelog_pb2.Change, words: list[str]) -> bool:
    text = f"{change.op} {change.path} {change.new_path} {change.identity} {change.client}".lower()
    return all(word in text for word in words)
