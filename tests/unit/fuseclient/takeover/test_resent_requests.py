"""How a new worker reads the requests that the kernel has resent. A socket takes the place of /dev/fuse."""

from __future__ import annotations

import asyncio
import socket
from unittest.mock import MagicMock

import pytest
import uvloop

from keelfs.base.tasks import cancel_all
from keelfs.fuseclient.kernel import intake, loop
from keelfs.fuseclient.kernel.negotiation import DriverOptions
from keelfs.fuseclient.takeover.driver import RecordingDriver
from tests.kit.client.toy_filesystem import ToyFilesystem
from tests.kit.waiting import until, wait_for

LONG_WRITE = b"a long write"


def test_outcomes_are_kept_while_the_intake_thread_has_a_resent_request(monkeypatch: pytest.MonkeyPatch) -> None:
    """Invariant T3. Regression: the event loop read beside the thread, found no request, and dropped the create's outcome."""
    for module in (intake, loop):
        monkeypatch.setattr(module, "LONG_REQUEST_BYTES", len(LONG_WRITE))
    events: list[bytes] = []
    records = MagicMock()
    records.requests.all_resent = lambda: events.append(b"outcomes dropped")
    kernel, device = socket.socketpair(type=socket.SOCK_SEQPACKET)

    def is_queue_empty() -> bool:
        try:
            return not device.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return True

    class Driver(RecordingDriver):
        def _receive(self, size: int) -> float:
            events.append(bytes(self._frame[:size]))
            if events[-1] == LONG_WRITE:
                wait_for(is_queue_empty, "the thread to read the create")
            return 0.0

    async def take_over() -> None:
        connection = MagicMock(fd=device.fileno(), first=b"first")
        driver = Driver(connection, ToyFilesystem(), DriverOptions(), records, MagicMock(), mount=None, meter=None)
        kernel.send(LONG_WRITE)
        kernel.send(b"create")
        serving = asyncio.create_task(driver.serve())
        try:
            await until(lambda: b"create" in events)
            kernel.send(b"new")
            await until(lambda: b"new" in events)
        finally:
            await cancel_all([serving])

    with kernel, device:
        uvloop.run(take_over())  # as in a mount; asyncio's own loop runs the callbacks in another order
    assert events == [b"first", LONG_WRITE, b"create", b"new", b"outcomes dropped"]
