"""Selects changes by their time, their user and the words in them."""

from __future__ import annotations

import errno
from typing import Final, NamedTuple

from keelfs.metaserver.changelog import places
from keelfs.metaserver.changelog.log import Changelog
from keelfs.metaserver.errors import AdminError
from keelfs.protos import changelog_pb2, text_names

WORDS_MAX: Final = 16
_WORD_CHARS_MAX: Final = 256
#: Allows for the drift between the steady time and the time of day, and between the clocks of leaders.
_DRIFT_NS: Final = 60 * 10**9
_DRIFT_SHARE: Final = 1000


class Selection(NamedTuple):
    """As in a WatchRequest. Each word is its text without letter case, and its user."""

    since_ns: int = 0
    until_ns: int = 0
    uid: int | None = None
    words: tuple[tuple[str, int | None], ...] = ()

    @classmethod
    def of(cls, request: changelog_pb2.WatchRequest) -> Selection:
        """Raises AdminError."""
        if len(request.words) > WORDS_MAX or any(len(word.text) > _WORD_CHARS_MAX for word in request.words):
            message = f"a search has at most {WORDS_MAX} words of {_WORD_CHARS_MAX} characters; leave some out"
            raise AdminError(errno.EINVAL, "bad-search", message)
        words = tuple((word.text.casefold(), word.uid if word.HasField("uid") else None) for word in request.words)
        return cls(request.since_ns, request.until_ns, request.uid if request.HasField("uid") else None, words)

    def has_time(self, time_ns: int) -> bool:
        return self.since_ns <= time_ns and (not self.until_ns or time_ns < self.until_ns)

    def has_words(self, text: str, uid: int | None) -> bool:
        text = text.casefold()
        return all(word in text or (uid is not None and uid == user) for word, user in self.words)

    def has_change(self, change: changelog_pb2.Change) -> bool:
        """Whether a change matches the words."""
        if not self.words:
            return True
        paths = text_names.read(change, "path"), text_names.read(change, "new_path")
        text = searched_text(change.op, change.action, *paths, change.identity, f"{change.client} {change.machine}")
        return self.has_words(text, change.uid if change.HasField("uid") else None)

    async def start(self, log: Changelog) -> int:
        """Return an index up to which all records are too old, or 0. Raises like Changelog.read.

        The time of day may have been set back, so the search is by the steady time. That stands still while the cluster is
        down, which only makes the result earlier.
        """
        if self.since_ns <= 0 or (piece := await log.read(max(log.last.index - 1, log.first - 1, 0))) is None:
            return 0
        newest = piece.decode().records[-1]
        wall_ns = max((logged.entry.wall_ns for logged in places.entries_of(newest)), default=0)
        age_ns = max(wall_ns - self.since_ns, 0)
        bound_ns = newest.now_ns - age_ns - age_ns // _DRIFT_SHARE - _DRIFT_NS
        found = await places.search(log, lambda record: record.now_ns >= bound_ns) if wall_ns else 0
        return found if found >= log.first else 0


def searched_text(op: str, action: str, path: bytes, new_path: bytes, identity: str, client: str) -> str:
    return f"{op} {action} {(path + b' ' + new_path).decode(errors='replace')} {identity} {client}"
