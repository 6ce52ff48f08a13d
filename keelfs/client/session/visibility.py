"""Tracks this mount's changes of file contents until every other mount shows them.

The service answers such a change without waiting for other mounts. Waiting could deadlock: until the answer arrives, this mount
holds locks that it may need to acknowledge another mount's change. If other mounts have yet to acknowledge the change, the
answer has `unacknowledged` set, and this mount waits for the answer to an AwaitAcknowledged request. With `continues`, the
service sends that answer unasked. Like every request, that request is sent again after a lost connection.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from functools import partial

from keelfs.client.session.sender import RequestSender
from keelfs.client.session.session import Session
from keelfs.protos import meta_pb2 as pb


class Visibility:
    def __init__(self, session: Session, sender: RequestSender) -> None:
        self._session = session
        self._sender = sender
        self._pending: dict[int, set[asyncio.Future[pb.Response]]] = {}  # unanswered AwaitAcknowledged requests, by inode

    def unacknowledged(self, response: pb.Response, seq: int) -> None:
        """Start to wait for other mounts to acknowledge the change `seq`, which the service has already answered."""
        ino = int.from_bytes(response.attr[:8], "little")
        request = pb.Request(id=response.id, await_acknowledged=pb.AwaitAcknowledged(seq=seq))
        answer = self._session.expect(request) if response.continues else self._sender.submit(request, False, None)
        self._pending.setdefault(ino, set()).add(answer)
        answer.add_done_callback(partial(self._answered, ino))

    def visible(self, ino: int) -> Awaitable[None] | None:
        """Return an awaitable that completes when all other mounts see the file's answered changes.

        Return None if they already do.
        """
        answers = self._pending.get(ino)
        return None if answers is None else _wait_for_all(tuple(answers))

    def _answered(self, ino: int, answer: asyncio.Future[pb.Response]) -> None:
        # Retrieve and ignore any error. The request fails only when the session ends, and the change is durable anyway.
        answer.exception()
        self._pending[ino].remove(answer)
        if not self._pending[ino]:
            del self._pending[ino]


async def _wait_for_all(answers: tuple[asyncio.Future[pb.Response], ...]) -> None:
    await asyncio.wait(answers)
