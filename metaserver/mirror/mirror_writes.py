"""The write queue of a mirror. It logs only EndMirror, and refuses all other operations with EROFS."""

from __future__ import annotations

import errno

from keelfs.core import entry as ops
from keelfs.core.entry import Item, Result
from keelfs.core.volumes import CLUSTER
from keelfs.metaserver.replica.writes import Done, Writes
from keelfs.metaserver.resources import ServerResources


class MirrorWrites(Writes):
    """Refuses changes with `reason`. The changes of mounts go to the source instead (forwarded_session.py)."""

    def __init__(self, resources: ServerResources, reason: str) -> None:
        super().__init__(resources.replicator, resources.store, resources.time.steady_ns)
        self._refusal = Result(errno.EROFS, reason)

    def submit(self, item: Item, request: bytes | None, done: Done, volume: int = CLUSTER, *, overtakes: bool = False) -> None:
        if type(item.op) is ops.EndMirror:
            super().submit(item, request, done, volume)
        else:
            done(self._refusal)

    async def call(self, op: ops.Op, *, overtakes: bool = False, can_wait: bool = False, by: str = "") -> Result:
        return await super().call(op, by=by) if type(op) is ops.EndMirror else self._refusal
