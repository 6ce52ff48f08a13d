"""Patches a mount to close idle volumes after a second, and to SIGSTOP itself once before it writes LATE back.

See `Process.patch`.
"""

from __future__ import annotations

import os
import signal
from typing import Any

from keelfs.client.junctions import volumes
from keelfs.client.session.sender import RequestSender
from keelfs.protos import meta_pb2 as pb

LATE = b"written too late"


def patch() -> None:
    vars(volumes).update(IDLE_S=1.0, _IDLE_CHECK_S=0.1)
    write_back, stops = RequestSender.write_back, [signal.SIGSTOP]

    def stop_first(self: RequestSender, request: pb.Request) -> Any:
        if stops and LATE in request.SerializeToString():
            os.kill(os.getpid(), stops.pop())
        return write_back(self, request)

    RequestSender.write_back = stop_first  # type: ignore[method-assign]
