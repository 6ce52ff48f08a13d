"""Carries the timers of a session over to the next leader: how long it has been silent, and how long it has blocked others.

Otherwise a dead mount would never expire while the leader keeps changing. The leader writes *notes* into the session's record
(SessionTimers), so they also survive a restart and a volume's move. Only time under a leader counts, and each leader loses the
time since its last note.

A session that is in contact needs no note. When a client attaches again, its note is withdrawn before it gets the answer.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from keelfs.core.entry import NoteSession
from keelfs.protos.lease_times import LEASE_S

if TYPE_CHECKING:
    from keelfs.core.model import SessionTimers
    from keelfs.metaserver.session.streams import Stream

NOTE_S: Final = 2.0  # the interval between the notes of a session
NOTES_MAX: Final = 256  # in one such interval, for all sessions; a late note only delays an expiry
_MS_MAX: Final = 2**32 - 1


class CarriedTimers:
    """One session's timers, in seconds."""

    __slots__ = ("blocked_before_s", "blocking_s", "noted", "silent_before_s")

    def __init__(self, timers: SessionTimers) -> None:
        self.silent_before_s = timers.silent_ms / 1000  # under earlier leaders; 0 after any contact
        self.blocked_before_s = timers.blocking_ms / 1000  # under earlier leaders; 0 once it has written back
        self.blocking_s = self.blocked_before_s  # under all leaders (leader/leasing.py)
        #: `silent_ms` and `blocking_ms` in the state, or None if the outcome of the last note is unknown.
        self.noted: tuple[int, int] | None = timers.silent_ms, timers.blocking_ms

    @property
    def may_have_silence_noted(self) -> bool:
        return self.noted is None or self.noted[0] > 0

    def due_note(self, number: int, silent_s: float, *, is_missed: bool) -> NoteSession | None:
        """Return the note that brings the state up to date, if it needs one. `is_missed` means that the silence is unusual."""
        silent_ms = _ms(silent_s) if is_missed or self.silent_before_s else 0
        blocking_ms = _ms(self.blocking_s) if self.blocking_s >= NOTE_S else 0
        return None if (silent_ms, blocking_ms) == self.noted else NoteSession(number, silent_ms, blocking_ms)

    def urgency(self, note: NoteSession) -> int:
        """Return how far the state is behind a note, in milliseconds. A silence that may have to be withdrawn comes first."""
        if self.noted is None or note.silent_ms < self.noted[0]:
            return _MS_MAX
        return max(note.silent_ms - self.noted[0], abs(note.blocking_ms - self.noted[1]))


def is_missed(stream: Stream | None, silent_s: float) -> bool:
    """Whether a healthy client would have been heard by now.

    Some streams carry only rare heartbeats. Their silence is noted once they have ended, at the latest by the next leader.
    """
    if stream is None:
        return silent_s >= NOTE_S
    is_renewing = stream.acknowledges and not stream.rests and stream.watcher is None
    return is_renewing and silent_s >= LEASE_S


def _ms(seconds: float) -> int:
    return min(int(seconds * 1000), _MS_MAX)
