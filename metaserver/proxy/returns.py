"""Calls back the mounts that need a new leader, a limited number at a time.

If thousands attached at once, they would delay the link's renewal until it closes. Then all of them would need TLS handshakes.
A mount that waits here keeps its connection, its caches and its session, and has no timeout.
"""

from __future__ import annotations

import asyncio
from typing import Final

from keelfs.metaserver.limits.owners import FairQueue, Owner
from keelfs.metaserver.proxy.uplink import ATTACH_AGAIN, CurrentLink
from keelfs.metaserver.session.streams import Stream
from keelfs.protos.lease_times import LEASE_S

#: An attach takes about 0.25 s in a crowd, most of it for batching. So a proxy calls up to 500 mounts a second.
CALLED_MAX: Final = 128
#: A mount that does not attach here gives up its place after so long.
CALLED_S: Final = LEASE_S


class Returns:
    """Identities and the directories of their tokens take turns."""

    def __init__(self, link: CurrentLink) -> None:
        self._link = link
        self._waiting: FairQueue[Stream] = FairQueue()
        self._owners: dict[Stream, Owner] = {}  # of those that wait
        self._called: dict[int, asyncio.TimerHandle] = {}  # by session

    def add(self, stream: Stream, name: str) -> None:
        """The stream is cut off, and has a request for the leader. `name`: of its identity."""
        if stream not in self._owners:
            place, label = stream.lane.owner
            self._owners[stream] = owner = Owner(name.encode() + b"\0" + place, label)
            self._waiting.add(owner, stream)
            self.call()

    def discard(self, stream: Stream) -> None:
        if (owner := self._owners.pop(stream, None)) is not None:
            self._waiting.discard(owner, stream)

    def answered(self, session: int) -> None:
        """The leader has answered an attach of this session."""
        if (timer := self._called.pop(session, None)) is not None:
            timer.cancel()
            self.call()

    def call(self) -> None:
        """Call as many as may attach now. Use this when there is a new link."""
        while self._waiting and len(self._called) < CALLED_MAX and (uplink := self._link.get()) is not None:
            self.discard(stream := next(iter(self._waiting)))
            if stream.ending is None:
                uplink.alive.add(stream.session)  # so it has a whole time to live for the attach
                stream.end(ATTACH_AGAIN)
                if stream.session not in self._called:
                    self._called[stream.session] = asyncio.get_running_loop().call_later(
                        CALLED_S, self.answered, stream.session
                    )
