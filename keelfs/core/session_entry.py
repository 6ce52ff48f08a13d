"""The operations on sessions, claims, lost changes and receipts. entry.py re-exports them."""

from __future__ import annotations

from typing import Final, NamedTuple

from keelfs.core.declaration import Despite, DiskUse, Does, Leased, Op, Retry, Sent, Successor, operation
from keelfs.core.model import Ino, Mode

TICKET_BYTES: Final = 32


@operation("open_session", "ops.session.open_session", Does.CHANGE_SESSIONS, DiskUse.FREE, Despite.DAMAGE | Despite.FENCE,
    visible=True, since=0, volume="stated", sent=None)  # fmt: skip
class OpenSession(Op):
    volume: int
    root: Ino
    secret: bytes
    client: str
    identity: str = ""
    wakes: int = 0  # a dormant session to wake instead of opening a new one
    stateless: bool = False  # the client caches and holds nothing, and never resumes the session


@operation("close_session", "ops.session.close_session", Does.CHANGE_SESSIONS, DiskUse.FREE, Despite.DAMAGE | Despite.FENCE,
    visible=True, since=0, volume="of_session", fallback="ops.session.abandon", sent=None)  # fmt: skip
class CloseSession(Op):
    session: int
    expired: bool
    keep: bool = False  # the session becomes dormant


@operation("note_session", "ops.session.note_session", Does.NOTHING, DiskUse.FREE, Despite.DAMAGE | Despite.FENCE,
    visible=False, since=0, volume="of_session", sent=None)  # fmt: skip
class NoteSession(Op):
    """Record a session's timers, so that the next leader does not start them again (SessionTimers)."""

    session: int
    silent_ms: int
    blocking_ms: int


@operation("set_claims", "lock.claims.set_claims", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=False, since=0,
    volume="of_session", sent=None)  # fmt: skip
class SetClaims(Op):
    session: int
    added: tuple[int, ...]
    removed: tuple[int, ...]


@operation("note_lost_changes", "lost_changes.note", Does.NOTHING, DiskUse.FREE, Despite.DAMAGE | Despite.FENCE,
    visible=False, since=11, volume="stated", sent=None)  # fmt: skip
class NoteLostChanges(Op):
    """Record directories that may lack the changes of a session that is about to end. It is allowed whenever that end is."""

    volume: int
    session: int
    client: str
    directories: tuple[int, ...]


@operation("trim_lost_changes", "lost_changes.trim", Does.NOTHING, DiskUse.FREE, Despite.DAMAGE | Despite.FENCE,
    visible=False, since=11, volume="stated", sent=None)  # fmt: skip
class TrimLostChanges(Op):
    """Delete some obsolete keys of a session's record or, for session 0, of the volume's reports."""

    volume: int
    session: int
    whole: bool


class Incomplete(NamedTuple):
    """The leader's mark on a rename that must fail, because the trees of `directories` may lack changes (lost_changes.py).

    The message is in the log, because a receipt keeps it, and the core must write no message of its own into the state.
    """

    directories: tuple[int, ...]
    detail: str


@operation("settle", "receipts.settle", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=False, since=0, volume=None,
    sent=Sent(Mode.APPEND_ONLY, (), Leased.UNRELATED, Retry.ALWAYS, Successor.DROP, timed=True))  # fmt: skip
class Settle(Op):
    """Get the outcome of the request with this ticket (receipts.py).

    If there is no outcome yet, the failure given by `errno` and `detail` is recorded as the outcome.
    """

    ticket: bytes
    errno: int
    detail: str


@operation("expire_receipts", "receipts.expire", Does.NOTHING, DiskUse.FREE, Despite.FENCE, visible=False, since=0,
    volume="stated", sent=None)  # fmt: skip
class ExpireReceipts(Op):
    """Delete up to `limit` of a volume's expired receipts."""

    volume: int
    limit: int
