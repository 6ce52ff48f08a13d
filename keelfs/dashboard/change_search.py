"""Searches the changelog backwards, for a bounded time.

The changelog can be read only forwards, and an entry holds anything from one change to thousands. So the search reads windows
of entries, the newest first. It widens the window while reads are fast, and retries a slow read with a narrower window.
The server selects the changes, as it does for `keelfs watch`.
"""

from __future__ import annotations

import contextlib
import re
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.owner_names import USERS
from keelfs.protos import changelog_pb2
from keelfs.rpc.admin_client import AdminClient
from keelfs.rpc.changes import Change, period_ns, require_selection

SHOWN_MAX: Final = 50
SEARCH_S: Final = 0.5
#: A search for something in particular may take this many times as long.
_SELECTIVE_TIMES: Final = 20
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
    """What a visitor has typed. Every word of `text` must occur in a change, or name its user."""

    volume: str  # "" = all
    path: bytes
    text: str
    before: Place | None  # None = from the newest
    user: str = ""
    since: str = ""
    until: str = ""


class FoundChanges(NamedTuple):
    changes: list[Change]  # the newest first
    older: Place | None  # where to continue; None: the search has reached the oldest record
    has_gap: bool  # changes may be missing in the searched part


def search(client: AdminClient, query: ChangeQuery, clock: Callable[[], float], now_ns: int = 0) -> FoundChanges:
    """Search backwards until a page is full, or the time is up. `now_ns` is the time of day. Raises ClientError."""
    request, retained, first_s = _request(query, now_ns), client.changelog_stat(query.volume), clock()
    is_selective = any((query.path, query.text, query.user, query.since, query.until))
    deadline_s = first_s + SEARCH_S * (_SELECTIVE_TIMES if is_selective else 1)
    before = query.before or Place(retained.last)
    start = end = min(before.record if before.item else before.record - 1, retained.last)
    oldest, width = max(retained.first, 1), _FIRST_WIDTH
    matches: list[changelog_pb2.Change] = []
    has_gap = False
    while end >= oldest and len(matches) <= SHOWN_MAX and (clock() < deadline_s or end == start):
        request.after, request.until = max(end - width, oldest - 1), end
        # Each window has a fixed cost at the server. So the longer a search has taken, the longer a window may take.
        window_s = max(_WINDOW_S, min(clock() - first_s, deadline_s - clock()))
        window = deque[changelog_pb2.Change](maxlen=SHOWN_MAX + 1)
        batches = client.watch(request)
        opening = next(batches)  # it has no changes; do not count its round trip as the window's cost
        require_selection(request, opening)
        has_gap |= opening.has_gap
        began_s = clock()
        for batch in batches:
            has_gap |= batch.has_gap
            window += [change for change in batch.changes if (change.index, change.item) < before]
            if batch.index == opening.index and not batch.changes:  # the server is still looking for the path's former files
                began_s = clock()
            elif width > 1 and batch.index < end and clock() > began_s + window_s:
                width = max(width // _GROWTH**2, 1)
                break
        else:
            matches += reversed(window)
            end = request.after if opening.index <= request.after else 0  # the server has skipped what is before `since`
            if clock() < began_s + window_s / _GROWTH:
                width *= _GROWTH
    changes = list(map(Change.of, matches[:SHOWN_MAX]))
    if len(matches) > SHOWN_MAX:
        return FoundChanges(changes, Place(changes[-1].index, changes[-1].item), has_gap)
    return FoundChanges(changes, Place(end + 1, 0) if end >= oldest else None, has_gap)


def _request(query: ChangeQuery, now_ns: int) -> changelog_pb2.WatchRequest:
    """Return the request for all windows. Raises ClientError."""
    since_ns, until_ns = period_ns(query.since, query.until, now_ns)
    return changelog_pb2.WatchRequest(
        volume=query.volume,
        raw_path=query.path,
        effective_only=True,
        once=True,
        former_files=True,
        since_ns=since_ns,
        until_ns=until_ns,
        uid=USERS.number(query.user) if query.user else None,
        words=[changelog_pb2.SearchWord(text=word, uid=_user_named(word)) for word in query.text.split()],
    )


def _user_named(word: str) -> int | None:
    for name in dict.fromkeys((word, word.lower())):
        with contextlib.suppress(ClientError):
            return USERS.number(name)
    return None
