"""Keeps the inode found by a repeated lookup alive until it can be opened.

If an inode is gone, the kernel gets ESTALE and looks the name up again, but only once per system call. If the second inode is
also removed before the open, the program gets ESTALE. That would happen every few thousand opens if another mount keeps
replacing a file, as Kubernetes does with config maps. So the server *holds* the inode that a repeated lookup finds: it does not
free the inode until the client releases it, HOLD_S later.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable
from typing import Final

from keelfs.base.bounded import BoundedMap
from keelfs.client.session.meta_api import MetaApi
from keelfs.protos import meta_pb2 as pb

#: How long a process is expected to repeat its lookup, and how long the inode is held. On an idle machine, the repetition takes
#: milliseconds.
HOLD_S: Final = 5.0
#: On a busy cluster, the repetition can take longer than HOLD_S. So at least this many lookups of the process count as
#: repeated, which is enough for a long path.
LOOKUPS_MIN: Final = 16
_PIDS_MAX: Final = 1000


class RepeatedLookups:
    def __init__(self, meta: MetaApi) -> None:
        self._meta = meta
        self._held: dict[int, asyncio.TimerHandle] = {}
        # Processes that are expected to repeat a lookup: until when, for how many more lookups, and whether only of files.
        self.pids: BoundedMap[int, tuple[float, int, bool]] = BoundedMap(_PIDS_MAX)

    def expect(self, pid: int, *, of_file: bool = False) -> None:
        """Expect this process to repeat its lookups, because the kernel got ESTALE. `of_file`: for the open of a file."""
        self.pids.put(pid, (time.monotonic() + HOLD_S, LOOKUPS_MIN, of_file and not self.expected(pid, is_directory=True)))

    def expected(self, pid: int, *, is_directory: bool = False) -> bool:
        """Whether a lookup of this process has to hold the inode that it finds."""
        if pid not in self.pids:
            return False
        until_s, lookups, of_file = self.pids[pid]
        if lookups <= 0 and time.monotonic() > until_s:
            del self.pids[pid]
            return False
        return not (of_file and is_directory)

    def begin(self, pid: int) -> bool:
        """Count a lookup that is being sent, and return whether it is `expected`."""
        if is_expected := self.expected(pid):
            until_s, lookups, of_file = self.pids[pid]
            self.pids.put(pid, (until_s, lookups - 1, of_file))
        return is_expected

    def keep_hold(self, ino: int) -> None:
        """Keep the hold that a lookup has taken on this inode, and release it after HOLD_S."""
        old_timer = self._held.get(ino)
        if old_timer is not None:
            old_timer.cancel()
            self._meta.release(ino)
        self._held[ino] = asyncio.get_running_loop().call_later(HOLD_S, self._release, ino)

    async def keep_during(self, ino: int, request: Awaitable[pb.Response]) -> pb.Response:
        """Await a request about an inode. If the inode is held, restart its HOLD_S when the answer arrives.

        The kernel checks permissions between its lookup and its open, which can take longer than HOLD_S on a busy cluster.
        """
        if ino not in (session_holds := self._held):
            return await request
        self._meta.hold(ino)
        try:
            return await request
        finally:
            if session_holds is self._held:  # otherwise the hold has ended with its session
                self.keep_hold(ino)

    def has_found(self, ino: int, pid: int) -> bool:
        """Whether the process may have found the inode by a repeated lookup."""
        return ino in self._held and pid in self.pids

    def session_ended(self) -> None:
        """Forget the holds, which ended with the session. Releasing them would release holds of the next session instead."""
        for timer in self._held.values():
            timer.cancel()
        self._held = {}

    def _release(self, ino: int) -> None:
        del self._held[ino]
        self._meta.release(ino)
