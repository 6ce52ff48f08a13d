"""Idle changes: a chown or chmod to the current owner or mode, which changes only the ctime.

tar, cp -p and rsync make one for every file that they create. It is answered at once, and sent later: together with the next
SetAttr of the inode, which usually follows, so that it costs nothing extra, or alone after DELAY_S. POSIX (Base Definitions
4.9, File Times Update) allows this: a time marked for update must be correct when it is read, after fsync and after the last
close. Programs on this mount see the new time at once, because the cached attributes are updated.

Only the time is sent. Another mount may have changed the owner or the mode meanwhile, and its change came later.
"""

from __future__ import annotations

import asyncio
import errno
from typing import Final

from keelfs.base.errors import FsError
from keelfs.client.attr import Attr, inode_flags_of, lacks_xattrs, with_ctime
from keelfs.client.files.metadata_cache import MetadataCache
from keelfs.client.operations import FATTR_CTIME, FATTR_GID, FATTR_KILL_SUIDGID, FATTR_MODE, FATTR_UID, FIXED_FL
from keelfs.core.snapshots.namespace import is_live
from keelfs.protos import meta_pb2 as pb

DELAY_S: Final = 0.01
UNANSWERED_MAX: Final = 1000  # with this many unanswered, further changes wait for the server
_SET_ID: Final = 0o6000


class IdleChanges:
    def __init__(self, cache: MetadataCache, unanswered_max: int = UNANSWERED_MAX) -> None:
        self.sync = False  # no change is deferred
        self.restricted = False  # the same, because the grant may not allow the change
        self._cache = cache
        self._unanswered_max = unanswered_max
        self._deferred: dict[int, tuple[int, pb.Cred]] = {}  # the ctime, and who has changed it
        self._in_flight: dict[int, asyncio.Task[object]] = {}  # the latest of each inode
        self._timer: asyncio.TimerHandle | None = None

    def defer(self, change: pb.SetAttr) -> Attr | None:
        """Send only the time of an idle change, later. Returns the new attributes. None: the caller must send the change. It
        replaces a deferred one."""
        attrs, ino = self._cache.attrs, change.ino
        self._deferred.pop(ino, None)
        attr = attrs.get(ino)
        if self.sync or self.restricted or attr is None:
            return None
        if ino not in self._cache.files and self._cache.meta.is_leased(ino):
            return None  # no close will send it, and later it could split another file from its data (lease/batcher.py)
        if not _is_idle(change, attr) or len(self._deferred) + len(self._in_flight) >= self._unanswered_max:
            return None
        ctime_ns = self._cache.meta.time.now_ns()
        self._deferred[ino] = ctime_ns, change.cred
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(DELAY_S, self.send_all)
        return attrs.put(ino, with_ctime(attr, ctime_ns), attrs.tick)

    def send_all(self) -> None:
        """Send all deferred changes."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        deferred, self._deferred = self._deferred, {}
        for ino, change in deferred.items():
            self._send(ino, *change)

    def flush_all(self) -> list[asyncio.Task[object]]:
        """Send all deferred changes. Returns the tasks to await until the service has answered."""
        self.send_all()
        return list(self._in_flight.values())

    def flush(self, ino: int) -> asyncio.Task[object] | None:
        """Send the deferred change of an inode. Returns a task to await until the service has answered, or None."""
        if self._deferred:
            deferred = self._deferred.pop(ino, None)
            if deferred is not None:
                self._send(ino, *deferred)
        return self._in_flight.get(ino)

    def _send(self, ino: int, ctime_ns: int, cred: pb.Cred) -> None:
        change, tick = pb.SetAttr(ino=ino, valid=FATTR_CTIME, ctime_ns=ctime_ns, cred=cred), self._cache.attrs.tick
        answer = self._cache.meta.change(pb.Request(setattr=change))
        task = self._cache.start_now(self._learn(answer, tick), f"changing the ctime of inode {ino}")
        if task is not None:
            self._in_flight[ino] = task
            task.add_done_callback(lambda done: self._answered(ino, done))

    def _answered(self, ino: int, task: asyncio.Task[object]) -> None:
        if self._in_flight.get(ino) is task:
            del self._in_flight[ino]

    async def _learn(self, answer: asyncio.Future[pb.Response], tick: int) -> None:
        try:
            response = await answer
        except FsError as error:
            if error.errno not in (errno.ENOENT, errno.ESTALE):  # it was removed meanwhile
                raise
        else:
            self._cache.learn(response.attr, tick)


def _is_idle(change: pb.SetAttr, attr: Attr) -> bool:
    """Whether a change sets owner or mode to the current values and would not be refused. Not if the inode has set-id bits or
    capabilities (an extended attribute): the change would clear them."""
    if (
        change.valid & ~(FATTR_MODE | FATTR_UID | FATTR_GID | FATTR_KILL_SUIDGID)
        or change.cred.enforce
        or not is_live(change.ino)
        or not lacks_xattrs(attr)
        or inode_flags_of(attr) & FIXED_FL
    ):
        return False
    now = attr.fields
    return (
        not now.mode & _SET_ID
        and change.cred.uid in (0, now.uid)
        and (not change.valid & FATTR_MODE or change.mode & 0o7777 == now.mode & 0o7777)
        and (not change.valid & FATTR_UID or change.uid == now.uid)
        and (not change.valid & FATTR_GID or change.gid == now.gid)
    )
