"""Delays a mirror's release of an open file until the source has answered the open.

A client may release an inode only after all requests that could open it have been answered (docs/internals/client-protocol.md).
A mirror answers an open before the source does, so the mirror must follow that rule toward the source. Otherwise the release
could overtake the open, and the file would stay open at the source.
"""

from __future__ import annotations

from collections.abc import Iterable

from keelfs.protos import meta_pb2


class SourceHolds:
    """The opens of one session that the source has not answered, and the releases that wait for them."""

    def __init__(self) -> None:
        self._opens: dict[int, int] = {}  # request ID -> inode
        self._counts: dict[int, int] = {}  # inode -> its unanswered opens
        self._by_name: set[int] = set()  # IDs of unanswered requests that may open any inode
        self._last_open = 0
        # The releases that wait for unanswered opens: inode -> request ID of the last open that was sent before the release.
        self._waiting: dict[int, int] = {}
        self._ready: set[int] = set()  # released inodes that wait only for the requests in `_by_name`

    def __len__(self) -> int:
        return len(self._opens) + len(self._by_name) + len(self._ready)

    def record_open(self, request_id: int, ino: int) -> None:
        """Record an open that goes to the source. Request IDs must be increasing."""
        self._opens[request_id] = ino
        self._counts[ino] = self._counts.get(ino, 0) + 1
        if ino in self._ready:
            self._ready.remove(ino)
            self._waiting[ino] = self._last_open
        self._last_open = request_id

    def record_open_by_name(self, request_id: int) -> None:
        """Record a request that may open any inode."""
        self._by_name.add(request_id)

    def release(self, inodes: Iterable[int]) -> set[int]:
        """Handle the client's releases. Returns the inodes that can be released at the source now, and defers the others."""
        released = set(inodes)
        deferred = self._counts.keys() & released
        self._waiting |= dict.fromkeys(deferred, self._last_open)
        return released - deferred

    def on_response(self, response: meta_pb2.Response) -> set[int]:
        """Handle a response from the source. Returns the releases that can be sent now."""
        if (ino := self._opens.pop(response.id, None)) is not None:
            # An open that was sent after the release means that the client uses the file again. Sending the release now would
            # let the source free an open file.
            if not response.errno and response.id > self._waiting.get(ino, 0):
                self._cancel_release(ino)
            if remaining := self._counts.pop(ino) - 1:
                self._counts[ino] = remaining
            elif ino in self._waiting:
                del self._waiting[ino]
                self._ready.add(ino)
        elif response.id in self._by_name:
            self._by_name.remove(response.id)
            self._cancel_release(int.from_bytes(response.attr[:8], "little"))
        if self._by_name:
            return set()
        ready, self._ready = self._ready, set()
        return ready

    def _cancel_release(self, ino: int) -> None:
        """Cancel the release of an inode that the client has opened again."""
        self._waiting.pop(ino, None)
        self._ready.discard(ino)
