"""The operations on what the state keeps about clients. entry.py exports them."""

from __future__ import annotations

from keelfs.core.declaration import Despite, DiskUse, Does, Op, operation
from keelfs.core.model import Ino


@operation("open_session", "ops.session.open_session", Does.CHANGE_SESSIONS, DiskUse.FREE, Despite.DAMAGE | Despite.FENCE,
    visible=True, since=0, volume="stated", sent=None)  # fmt: skip
class OpenSession(Op):
    volume: int
    root: Ino
    secret: bytes
    client: str
    identity: str = ""
    wakes: int = 0  # a dormant session, to open instead of a new one
    stateless: bool = False  # as in SessionRecord


@operation("close_session", "ops.session.close_session", Does.CHANGE_SESSIONS, DiskUse.FREE, Despite.DAMAGE | Despite.FENCE,
    visible=True, since=0, volume="of_session", fallback="ops.session.abandon", sent=None)  # fmt: skip
class CloseSession(Op):
    session: int
    expired: bool
    keep: bool = False  # the session becomes dormant


@operation("set_claims", "lock.claims.set_claims", Does.NOTHING, DiskUse.FREE, Despite.NOTHING, visible=False, since=0,
    volume="of_session", sent=None)  # fmt: skip
class SetClaims(Op):
    session: int
    added: tuple[int, ...]
    removed: tuple[int, ...]
