"""Searches the changelog backwards, for a bounded time.

The changelog can be read only forwards, and an entry holds anything from one change to thousands. So the search reads windows
of entries, the newest first. It widens the window while reads are fast, and retries a slow read with a narrower window.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final, NamedTuple

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.protos import changelog_pb2
from keelfs.rpc.admin_client import AdminClient
from keelfs.rpc.changes import Change

SHOWN_MAX: Final = 50
SEARCH_S: Final = 0.5
_WINDOW_S: Final = 0.2
_FIRST_WIDTH: Final = 16
_GROWTH: Final = 4
_PLACE: Final = re.compile(r"(\d{1,19})\.(\d{1,9})")
_WHOLE_RECORD: Final = 2**32


class Place(NamedTuple):
    """A change in this site's changelog, by which the pages are linked. `4711.3` is change 3 of record 4711."""

    record: int
    item: int = _WHOLE_RECORD

    @classmethod
    def parse(cls, text: str) -> Place:
        """Parse a place. Raises ClientError."""
        match = _PLACE.fullmatch(text)
        if match is None:
            raise ClientError(f"{text!r} is not a place in the changelog, such as 4711.3", exit_code=ExitCode.USAGE)
        return cls(int(match[1]), int(match[2]))

    def __str__(self) -> str:
        return f"{self.record}.{self.item}"


class ChangeQuery(NamedTuple):
    volume: str  # "" = all
    path: bytes
    text: str  # every word must occur in the operation, a path, the identity or the client
    before: Place | None  # None = from the newest


class FoundChanges(NamedTuple):
    changes: list[Change]  # the newest first
    older: Place | None  # where to continue; None: the search has reached the oldest record
    has_gap: bool  # changes may be missing in the searched part


def search(client: AdminClient, query: ChangeQuery, clock: Callable[[], float]) -> FoundChanges:
    """Search the changelog backwards for matching changes, for a limited time. Raises ClientError."""
    retained, deadline_s = client.changelog_stat(query.volume), clock() + SEARCH_S
    before = query.before or Place(retained.last)
    start = end = min(before.record if before.item else before.record - 1, retained.last)
    oldest, width, words = max(retained.first, 1), _FIRST_WIDTH, query.text.lower().split()
    matches: list[changelog_pb2.Change] = []
    has_gap = False
    while end >= oldest and len(matches) <= SHOWN_MAX and (clock() < deadline_s or end == start):
        after = max(end - width, oldest - 1)
        request = changelog_pb2.WatchRequest(
            volume=query.volume, raw_path=query.path, effective_only=True, once=True, after=after, until=end
        )
        window: list[changelog_pb2.Change] = []
        batches = client.watch(request)
        next(batches)  # the first message has no changes; do not count its round trip as the window's cost
        began_s = clock()
        for batch in batches:
            has_gap |= batch.has_gap
            window += [change for change in batch.changes if (change.index, change.item) < before and _matches(change, words)]
            if width > 1 and batch.index < end and clock() > began_s + _WINDOW_S:
                width = max(width // _GROWTH**2, 1)
                break
        else:
            matches += reversed(window)
            end = after
            if clock() < began_s + _WINDOW_S / _GROWTH:
                width *= _GROWTH
    changes = list(map(Change.of, matches[:SHOWN_MAX]))
    if len(matches) > SHOWN_MAX:
        return FoundChanges(changes, Place(changes[-1].index, changes[-1].item), has_gap)
    return FoundChanges(changes, Place(end + 1, 0) if end >= oldest else None, has_gap)


def _matches(change: changelog_pb2.Change, words: list[str]) -> bool:
    text = f"{change.op} {change.path} {change.new_path} {change.identity} {change.client}".lower()
    return all(word in text for word in words)
