"""Patches a mount to close idle volumes after a second, and to SIGSTOP itself once before it sends LATE to the leader.

See `Process.patch`.
"""

from __future__ import annotations

import os
import signal

from keelfs.client.junctions import volumes
from keelfs.client.lease.early_replies import EarlyReplies

LATE = b"written too late"


def patch() -> None:
    vars(volumes).update(IDLE_S=1.0, _IDLE_CHECK_S=0.1)
    send, stops = EarlyReplies.send, [signal.SIGSTOP]

    def stop_first(self: EarlyReplies, number: int, change: bytes) -> None:
        if stops and LATE in change:
            os.kill(os.getpid(), stops.pop())
        send(self, number, change)

    EarlyReplies.send = stop_first  # type: ignore[method-assign]
