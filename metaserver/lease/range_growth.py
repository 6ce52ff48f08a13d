"""Keeps fallocate and copy_range from taking quota that is reserved for buffered data (session/quota_reservations.py).

The core checks them only against the usage. Reserved data is stored in any case, so together they would exceed the limit.
Therefore the leader holds quota for such a change until it is answered. If reservations are in the way, the change waits once
for the mounts to return what they do not use, and is refused if the rest is still too much.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from keelfs.core import footprint
from keelfs.core.entry import CopyRange, Fallocate, Op
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.inode.usage import bytes_of
from keelfs.core.model import Inode
from keelfs.core.ops import copy_range, fallocate
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.session.quota_reservations import Reservations
from keelfs.metaserver.session.streams import Stream
from keelfs.protocol import wire
from keelfs.protos import meta_pb2

KINDS: Final = ("fallocate", "copy_range")
_POLL_S: Final = 0.005


class RangeGrowth:
    def __init__(self, txn: ReadTxn, reservations: Reservations) -> None:
        self._txn = txn
        self._reservations = reservations

    def concerns(self, stream: Stream) -> bool:
        """Whether a change of this stream may have to wait."""
        return self._reservations.has_any and self._reservations.limited(stream.volume)

    def defers(self, stream: Stream, request: meta_pb2.Request, kind: str, resume: Callable[[], None]) -> bool:
        """Return whether a change has to wait for unused reservations. If so, `resume` is called later."""
        if not self.concerns(stream):
            return False
        reservations, key = self._reservations, (stream.session, request.seq)
        try:
            op = wire.accept(request, kind)
        except FsError:  # the change will be refused for that
            return False
        # The quota is held during the wait, or the mounts would reserve it again at once.
        if self.begin(stream, request.seq, op) is None:
            reservations.release(key)
            return False
        awaited = reservations.ask_for_room(key)

        def poll() -> None:
            if reservations.may_still_return(awaited):
                asyncio.get_running_loop().call_later(_POLL_S, poll)
            else:
                reservations.release(key)
                resume()

        asyncio.get_running_loop().call_later(_POLL_S, poll)
        return True

    def begin(self, stream: Stream, seq: int, op: Op) -> FsError | None:
        """Hold quota for a change that is about to be logged, or return its refusal. Call `end` in either case."""
        # Applying the change will report corruption, or an invalid range.
        with contextlib.suppress(FsError, CorruptState):
            if self._reservations.limited(stream.volume) and (growth := self._growth(stream.volume, op)):
                return self._reservations.hold((stream.session, seq), *growth)
        return None

    def end(self, session: int, seq: int) -> None:
        self._reservations.release((session, seq))

    def _growth(self, volume: int, op: Op) -> tuple[Inode, int] | None:
        """Return the file that a change enlarges, and by how many bytes, or None. Raises FsError and CorruptState."""
        assert isinstance(op, Fallocate | CopyRange)
        txn = self._txn
        source = footprint.find(txn, op.ino)
        file = source if isinstance(op, Fallocate) else footprint.find(txn, op.ino2)
        if source is None or file is None or not all(each.is_reg and each.volume == volume for each in (source, file)):
            return None
        plan = fallocate.plan(txn, file, op) if isinstance(op, Fallocate) else copy_range.plan(txn, source, file, op)
        size = bytes_of(file._replace(allocated=file.allocated + plan.growth)) - bytes_of(file)
        return (file, size) if size > 0 else None
