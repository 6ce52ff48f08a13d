"""Records the requests that have stalled a leader, and decides which clients a node refuses because of them.

Each node keeps the records in memory for KEPT_S. The stalled node may no longer lead, so it cannot use the log. It notifies the
other nodes on their admin ports instead. The offender is a token, or a certificate at one address. On a server without TLS it
is only the session.

    its first stall      the session expires; it cannot be woken, and the offender gets no new one, for REFUSED_S
    each further one     twice as long, and the offender's other mounts must wait too
    NAME_STALLS stalls   of one name at one address, with any tokens: that name gets no new session from there either
"""

from __future__ import annotations

import asyncio
import errno
import math
import time
from collections import deque
from typing import Final

from keelfs.base.log import get_logger
from keelfs.base.retry import RetryPolicy
from keelfs.metaserver.access.caller import RemoteCaller, name_of
from keelfs.metaserver.limits.owners import CERTIFICATE, owner_of
from keelfs.metaserver.session.endings import Ending
from keelfs.protos import admin_pb2
from keelfs.protos.meta_pb2 import End

_log = get_logger(__name__)

#: Applying an operation cannot be interrupted. It counts as a stall if it takes this long, the shortest election timeout.
APPLIED_S: Final = 1.0
KEPT_S: Final = 3600.0
KEPT_MAX: Final = 128
REFUSED_S: Final = 30.0
REFUSED_MAX_S: Final = 900.0
NAME_STALLS: Final = 3


class Stalls:
    """The recent stalls of all nodes. One object lasts as long as the server, across leaderships."""

    def __init__(self) -> None:
        self._stalls: deque[tuple[float, admin_pb2.Stall]] = deque(maxlen=KEPT_MAX)  # with their times, the oldest first
        self.to_report: Final[asyncio.Queue[admin_pb2.Stall]] = asyncio.Queue()  # for admin/stall_notices.py

    def note(self, stall: admin_pb2.Stall, *, is_own: bool) -> bool:
        """Record a stall of this node (`is_own`) or of another. Returns False if it is already recorded."""
        if any(stall == recorded for _, recorded in self._stalls):
            return False
        self._stalls.append((time.monotonic(), stall))
        fields = {name: getattr(stall, name) for name in ("identity", "client", "address", "session", "operation", "node")}
        _log.error("a request has stalled the leader; its session is refused", seconds=round(stall.seconds, 1), **fields)
        if is_own:
            self.to_report.put_nowait(stall)
        return True

    def _recent(self) -> list[tuple[float, admin_pb2.Stall]]:
        return [(at_s, stall) for at_s, stall in self._stalls if at_s > time.monotonic() - KEPT_S]

    def recent_stalls(self) -> list[admin_pb2.RecentStall]:
        return [admin_pb2.RecentStall(stall=stall, age_s=int(time.monotonic() - at_s)) for at_s, stall in self._recent()]

    def refusal(self, caller: RemoteCaller, session: int, *, is_open: bool) -> Ending | None:
        """Return the ending for a caller that is refused because of stalls, or None.

        `is_open` means that the session is neither new nor dormant.
        """
        if not self._stalls:
            return None
        owner = owner_of(caller)
        of_name = [(at_s, stall) for at_s, stall in self._recent() if name_of(stall.identity) == caller.name]
        of_address = [(at_s, stall) for at_s, stall in of_name if stall.address == caller.address]
        if caller.insecure:
            of_caller = of_address = [(at_s, stall) for at_s, stall in of_address if stall.session == session]
        else:
            candidates = of_address if owner == CERTIFICATE else of_name
            offender = (caller.identity, owner.place)
            of_caller = [(at_s, stall) for at_s, stall in candidates if (stall.identity, stall.place) == offender]
        request = next((stall.request for _, stall in reversed(of_caller) if stall.session == session), None)
        is_affected = request is not None or len(of_caller) > 1 or not is_open
        if of_caller and is_affected and (ending := self._ending(of_caller, request or 0)):
            return ending
        return self._ending(of_address[NAME_STALLS - 1 :], 0) if len(of_address) >= NAME_STALLS and not is_open else None

    def _ending(self, stalls: list[tuple[float, admin_pb2.Stall]], request: int) -> Ending | None:
        at_s, last = stalls[-1]
        left_s = at_s + RetryPolicy(REFUSED_S, REFUSED_MAX_S).delay_s(len(stalls) - 1) - time.monotonic()
        detail = (
            f"a {last.operation} request of {last.identity or 'this client'} has stalled the leader for {last.seconds:.1f} s, "
            f"so this client is refused for {math.ceil(left_s)} s more; stop the program that sent it, and report a bug"
        )
        return Ending(End.RESOURCE_EXHAUSTED, "stalled", detail, errno.EIO, request=request) if left_s > 0 else None
