"""Tracks this mount's changes of file contents until every other mount shows them.

The service answers such a change at once, because the mount holds locks until then that its own acknowledgements may need. If
other mounts have yet to acknowledge it, the answer says `unacknowledged`, and an AwaitAcknowledged request follows. Like every
request, it is sent again after a lost connection.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from functools import partial

from keelfs.client.session.sender import RequestSender
from keelfs.protos import meta_pb2 as pb


class Visibility:
    def __init__(self, sender: RequestSender) -> None:
        self._sender = sender
        self._asked: dict[int, set[asyncio.Future[pb.Response]]] = {}  # by inode

    def unacknowledged(self, ino: int, seq: int) -> None:
        """The change `seq` was answered, but other mounts may still show the old contents."""
        asked = self._sender.submit(pb.Request(await_acknowledged=pb.AwaitAcknowledged(seq=seq)), False, None)
        self._asked.setdefault(ino, set()).add(asked)
        asked.add_done_callback(partial(self._answered, ino))

    def visible(self, ino: int) -> Awaitable[None] | None:
        """See MetaApi."""
        asked = self._asked.get(ino)
        return None if asked is None else _all(tuple(asked))

    def _answered(self, ino: int, asked: asyncio.Future[pb.Response]) -> None:
        asked.exception()  # only the end of the session fails it, and the change is durable all the same
        self._asked[ino].remove(asked)
        if not self._asked[ino]:
            del self._asked[ino]


async def _all(asked: tuple[asyncio.Future[pb.Response], ...]) -> None:
    await asyncio.wait(asked)
