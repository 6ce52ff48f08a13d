"""Sends each change under a lease to the leader at once, and keeps callers waiting until the leader has it (invariant L14).

The leader holds the change in memory and gives an *early reply* (metaserver/lease/held_changes.py). The journal sends the same
change again later, in a batch. A change is *confirmed* by its early reply, or else by the journal's answer.

Changes are numbered by their local versions, and are confirmed in that order.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

from keelfs.base.errors import FsError
from keelfs.client.lease.link import Sending
from keelfs.protos import meta_pb2 as pb

#: Far below the leader's limits on a frame.
_FRAME_CHANGES_MAX: Final = 64

#: Called with None when a change is confirmed. A Refusal means that it has not taken effect and never will, and any other error
#: that its outcome is unknown.
Outcome = Callable[[FsError | None], None]


class EarlyReplies:
    """`confirmed` is the number up to which all changes are confirmed. `on_reply` is called before any caller learns of it."""

    def __init__(self, sender: Sending) -> None:
        self.confirmed = 0
        self.on_reply: Callable[[int], None] = lambda number: None
        self._sender = sender
        self._loop = asyncio.get_running_loop()
        self._last = 0
        self._unsent: list[bytes] = []
        self._waiters: deque[tuple[int, Callable[[], object]]] = deque()  # ascending
        self._callers: dict[int, Outcome] = {}  # by the number of their change

    def send(self, number: int, change: bytes) -> None:
        """Send an encoded change. While an earlier one is unconfirmed, the changes of one turn of the loop share a frame."""
        is_alone = self._last <= self.confirmed
        self._last = number
        self._unsent.append(change)
        if is_alone or len(self._unsent) >= _FRAME_CHANGES_MAX:
            self.flush()
        elif len(self._unsent) == 1:
            self._loop.call_soon(self.flush)

    def flush(self) -> None:
        if self._unsent:
            changes, self._unsent = self._unsent, []
            self._sender.send_frame(pb.ClientFrame(early=changes))

    def replied(self, number: int) -> None:
        """Take the leader's early reply."""
        if number > self.confirmed:
            self.on_reply(number)
            self.confirm(number)

    def confirm(self, number: int) -> None:
        self.confirmed = max(self.confirmed, number)
        while self._waiters and self._waiters[0][0] <= number:
            self._waiters.popleft()[1]()

    def when_confirmed(self, last: int, then: Callable[[], object]) -> None:
        """Call `then` when each change up to the unconfirmed `last` is confirmed or withdrawn."""
        assert last > self.confirmed
        self._waiters.append((max(last, self._waiters[-1][0]) if self._waiters else last, then))

    def await_outcome(self, number: int, outcome: Outcome) -> None:
        """Register the caller of the newest change."""
        self._callers[number] = outcome
        self.when_confirmed(number, lambda: self.tell(number, None))

    def tell(self, number: int, error: FsError | None) -> None:
        """Give a change's caller its outcome, if it still waits."""
        if (outcome := self._callers.pop(number, None)) is not None:
            outcome(error)
