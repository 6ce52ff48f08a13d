"""Faults of a leader for real processes; see `Process.patch`. Variables in a process's environment choose them."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, Final

from keelfs.client.session import dialer
from keelfs.client.session.meta_stream import StreamEnd, StreamEnded, open_stream
from keelfs.raft.fitness import RecentWaits, Wait

UNREACHABLE: Final = "TEST_UNREACHABLE"  # the address at which a mount is refused
SLOW_WHILE: Final = "TEST_SLOW_WHILE"  # a node measures slow syncs while this file exists


def patch() -> None:
    sample = RecentWaits.sample

    def sample_slow_syncs(self: RecentWaits) -> None:
        if Path(os.environ[SLOW_WHILE]).exists():
            self.record(Wait.SYNC, 1000)
        sample(self)

    async def open_elsewhere(address: Any, *rest: Any) -> Any:
        if str(address) == os.environ[UNREACHABLE]:
            raise StreamEnded(StreamEnd.LOST, "refused")
        return await open_stream(address, *rest)

    RecentWaits.sample = sample_slow_syncs  # type: ignore[method-assign]
    vars(dialer)["open_stream"] = open_elsewhere
