"""A proxy in front of a real S3 server, at which a test can watch, hold and deny requests."""

from __future__ import annotations

import http.client
from collections.abc import Callable
from contextlib import closing

from tests.kit.stores.fake_store import Call, FakeStore

_DENIED = b"<?xml version='1.0'?><Error><Code>AccessDenied</Code><Message>these keys only read</Message></Error>"
_OWN_HEADERS = ("content-length", "connection", "transfer-encoding", "date", "server")


class Gate(FakeStore):
    """A proxy that denies the requests for which `refuses` returns True.

    If `only_reads` is set, it behaves as if the credentials allowed nothing but reading objects.
    """

    def __init__(self, server: int) -> None:
        """Forward to the real server, whose port is `server`."""
        super().__init__()
        self.only_reads = False
        self.refuses: Callable[[Call], bool] = lambda call: False
        self.refused: list[str] = []
        self._server = server

    def answer(self, call: Call) -> None:
        is_read = call.command == "HEAD" or (call.command == "GET" and "list-type" not in call.path)
        if self.refuses(call) or (self.only_reads and not is_read):
            self.refused.append(f"{call.command} {call.path}")
            call.reply(403, _DENIED)
            return
        with closing(http.client.HTTPConnection("127.0.0.1", self._server, timeout=30)) as upstream:
            upstream.request(call.command, call.path, call.body, dict(call.headers))
            reply = upstream.getresponse()
            headers = {name: value for name, value in reply.getheaders() if name.lower() not in _OWN_HEADERS}
            if call.command == "HEAD":
                headers["Content-Length"] = reply.getheader("Content-Length", "0")
            call.reply(reply.status, reply.read(), headers)
