"""Counts what the clients in one process send and receive. The servers' metrics are sampled, and so not exact enough.

`python -m bench.job.counters mount ... MOUNTPOINT` is `keelfs mount` with these counters.
"""

from __future__ import annotations

import json
import os
import socket
import threading
from collections import Counter
from collections.abc import Iterable
from typing import Any, Final
from unittest import mock

from keelfs.client.session.events import SessionEvents
from keelfs.client.session.meta_stream import StreamEnd, StreamEnded
from keelfs.client.session.receiver import FrameReceiver
from keelfs.client.session.session import Session
from keelfs.protos import meta_pb2 as pb

#: Prefixes of counter names. Each is followed by the message's kind or, for a lost stream, by an ID of the mount.
REQUEST: Final = "request "
NOTIFICATION: Final = "notification "
LOST_STREAM: Final = "lost "
REASON: Final = "reason "  # why a stream was lost
_ANSWER_S: Final = 60.0


def _address(pid: int) -> str:
    return f"\0keelfs-bench-job-{pid}"


def install() -> None:
    """Patch the client to count its messages, and start a thread that serves the counters to `read`."""
    counts: Counter[str] = Counter()
    submit, serve, make_events = Session.submit, FrameReceiver.serve, SessionEvents.__init__

    def counting_submit(session: Session, request: pb.Request, **options: Any) -> object:
        counts[f"{REQUEST}{request.WhichOneof('op')}"] += 1
        return submit(session, request, **options)

    async def counting_serve(receiver: FrameReceiver, *arguments: Any) -> object:
        outcome = await serve(receiver, *arguments)
        if not (isinstance(outcome, StreamEnded) and outcome.end is StreamEnd.MOVING):  # mounts move to spread the load
            counts[f"{LOST_STREAM}{os.getpid()}-{id(receiver)}"] += 1
            counts[f"{REASON}{outcome if isinstance(outcome, StreamEnded) else 'another node leads'}"] += 1
        return outcome

    def count_notification(notification: pb.Notification) -> None:
        counts[f"{NOTIFICATION}{notification.WhichOneof('what')}"] += 1

    def counting_events(events: SessionEvents) -> None:
        make_events(events)
        events.notification.subscribe(count_notification)

    def answer() -> None:
        while True:
            with listener.accept()[0] as connection:
                connection.sendall(json.dumps(dict(counts)).encode())

    mock.patch.object(Session, "submit", counting_submit).start()
    mock.patch.object(FrameReceiver, "serve", counting_serve).start()
    mock.patch.object(SessionEvents, "__init__", counting_events).start()
    listener = socket.create_server(_address(os.getpid()), family=socket.AF_UNIX)
    threading.Thread(target=answer, name="counters", daemon=True).start()


def read(pids: Iterable[int]) -> Counter[str]:
    """Add up the counters of these processes."""
    total: Counter[str] = Counter()
    for pid in pids:
        with socket.socket(socket.AF_UNIX) as connection, connection.makefile() as answer:
            connection.settimeout(_ANSWER_S)
            connection.connect(_address(pid))
            total.update(json.load(answer))
    return total


if __name__ == "__main__":
    from keelfs.cli.main import main

    install()
    main()
