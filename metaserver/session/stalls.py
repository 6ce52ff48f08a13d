"""The requests that have stalled a leader, and whom a node refuses because of them.

Each node keeps them in memory for KEPT_S. The stalled node may no longer lead, so it cannot use the log: it tells the others on
their admin ports. The offender is a token, or a certificate at one address. On a server without TLS it is only the session.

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

#: An operation in the log cannot be interrupted. It counts as a stall from the shortest election time-out on.
APPLIED_S: Final = 1.0
KEPT_S: Final = 3600.0
KEPT_MAX: Final = 128
REFUSED_S: Final = 30.0
REFUSED_MAX_S: Final = 900.0
NAME_STALLS: Final = 3


class Stalls:
    """For the life of a server."""

    def __init__(self) -> None:
        self._stalls: deque[tuple[float, admin_pb2.Stall]] = deque(maxlen=KEPT_MAX)  # with their times, the oldest first
        self.untold: Final[asyncio.Queue[admin_pb2.Stall]] = asyncio.Queue()  # for admin/stall_notices.py

    def note(self, stall: admin_pb2.Stall, *, is_own: bool) -> bool:
        """Remember a stall of this node, or of another. False if it is known already."""
        if any(stall == one for _, one in self._stalls):
            return False
        self._stalls.append((time.monotonic(), stall))
        fields = {name: getattr(stall, name) for name in ("identity", "client", "address", "session", "operation", "node")}
        _log.error("a request has stalled the leader; its session is refused", seconds=round(stall.seconds, 1), **fields)
        if is_own:
            self.untold.put_nowait(stall)
        return True

    def _recent(self) -> list[tuple[float, admin_pb2.Stall]]:
        return [(at_s, one) for at_s, one in self._stalls if at_s > time.monotonic() - KEPT_S]

    def listed(self) -> list[admin_pb2.RecentStall]:
        return [admin_pb2.RecentStall(stall=one, age_s=int(time.monotonic() - at_s)) for at_s, one in self._recent()]

    def refusal(self, caller: RemoteCaller, session: int, *, is_open: bool) -> Ending | None:
        """Why the caller may not use this session now. `is_open`: it is neither new nor dormant."""
        if not self._stalls:
            return None
        owner = owner_of(caller)
        of_name = [pair for pair in self._recent() if name_of(pair[1].identity) == caller.name]
        nearby = [pair for pair in of_name if pair[1].address == caller.address]
        if caller.insecure:
            own = nearby = [pair for pair in nearby if pair[1].session == session]
        else:
            same = nearby if owner == CERTIFICATE else of_name
            own = [pair for pair in same if (pair[1].identity, pair[1].place) == (caller.identity, owner.place)]
        request = next((one.request for _, one in reversed(own) if one.session == session), None)
        if own and (request is not None or len(own) > 1 or not is_open) and (ending := self._ending(own, request or 0)):
            return ending
        return self._ending(nearby[NAME_STALLS - 1 :], 0) if len(nearby) >= NAME_STALLS and not is_open else None

    def _ending(self, stalls: list[tuple[float, admin_pb2.Stall]], request: int) -> Ending | None:
        at_s, last = stalls[-1]
        left_s = at_s + RetryPolicy(REFUSED_S, REFUSED_MAX_S).delay_s(len(stalls) - 1) - time.monotonic()
        detail = (
            f"a {last.operation} request of {last.identity or 'this client'} has stalled the leader for {last.seconds:.1f} s, "
            f"so this client is refused for {math.ceil(left_s)} s more; stop the program that sent it, and report a bug"
        )
        return Ending(End.RESOURCE_EXHAUSTED, "stalled", detail, errno.EIO, request=request) if left_s > 0 else None
