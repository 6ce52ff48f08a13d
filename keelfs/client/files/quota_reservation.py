"""Quota reservations of a mount: they decide the quota when a write is accepted, because its commit is not refused for one.

Before a write to a file under a limit is buffered, the mount must have reserved quota for the file's growth. The metadata
service grants quota in pieces that last for many writes, into one pool for each set of limits. Each commit uses up its share.
If the volume has no limits, `limited` is false, and a write checks nothing else.

Rules
 - If a reservation is wrong or missing, the commit takes the usage beyond the limit (core/overdraft.py). The leader then
   announces the limits again. After each announcement, the mount returns its unused quota, and so asks before its next write.
 - The leader also announces them when a move changes the limits of a place that the mount knows. It does so only once
   (metaserver/session/known_places.py), so an answer that an announcement may have overtaken serves one write and is not kept.
 - The pages of a mapping cannot be refused any more. Those that do not fit *overdraw* their pool.
 - Growth is data where nothing was stored or dirty before, in units of 4 KiB. Overwriting needs no quota, and still works when
   none is left.
 - A write that fits only in part is short, as on a local file system; the next one is refused.
 - Unused quota is returned when other mounts ask for it, and after a while without writes.
 - Pools are lost when the stream to the server ends. On the next stream, the mount *renews* the quota of its dirty data and
   unanswered commits: it reserves that quota again. During the renewal, the mount cannot tell which quota is unused, so it
   neither takes nor returns any.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from keelfs.base.bounded import BoundedMap
from keelfs.base.clock import Alarm, Clock, LoopClock
from keelfs.base.errors import FsError
from keelfs.base.retry import Backoff, RetryPolicy
from keelfs.client.attr import Attr, parent_of
from keelfs.client.files.open_files import OpenFile
from keelfs.client.session.events import EXPIRED, RECONNECTED
from keelfs.protos import meta_pb2 as pb

if TYPE_CHECKING:
    from keelfs.client.session.meta_api import MetaApi

    Place = tuple[int, int, int, int]

UNIT: Final = 4096
STEP_MIN: Final = 1 << 20
STEP_MAX: Final = 64 << 20
#: How long the mount caches which pool applies in a directory. The time is limited because some changes are not announced, such
#: as the end of a grace period.
PLACE_S: Final = 30.0
PLACES_MAX: Final = 10_000
IDLE_S: Final = 2.0
_RETRY: Final = RetryPolicy(0.01, 0.2)  # while other mounts are asked to return quota
GIVE_UP_S: Final = 10.0
#: How much mappings may overdraw before the mount commits, and asks the leader again.
OVERDRAFT_STEP: Final = 8 << 20


def units(size: int) -> int:
    """Round bytes up to the units in which they are charged."""
    return (size + UNIT - 1) & -UNIT


@dataclass(slots=True, eq=False)
class Pool:
    """The quota that the mount has reserved under one set of limits. Pool 0 is for files without limits."""

    number: int
    grants: int = 0  # number of grants received
    idle: int = 0  # bytes not assigned to a file
    step: int = STEP_MIN  # extra bytes to request next time
    used: bool = True  # whether a write has drawn on the pool since the last `_tick`
    # This is a placeholder for a pool that was lost with its stream, until the renewal is answered.
    is_lost: bool = False


@dataclass(slots=True, eq=False)
class FileReservation:
    """A file's share of a pool, for its dirty data.

    `held` bytes are reserved for `fresh` bytes of growth. The growth begins `tail` bytes into a unit that is already charged.
    """

    pool: Pool
    tail: int
    held: int = 0
    fresh: int = 0
    is_in_doubt: bool = False  # other limits may apply to the file now

    def lacks(self, growth: int) -> int:
        """Bytes to take from the pool before the file may grow by `growth` more."""
        return units(self.tail + self.fresh + growth) - units(self.tail) - self.held

    def fits(self) -> int:
        """The number of bytes by which the file may still grow if it gets the whole pool."""
        return self.held + self.pool.idle + units(self.tail) - self.tail - self.fresh


class QuotaReservation:
    """A mount's reserved quota. The file system sets `run_in_background`, and `attr_of`, which gives cached attributes."""

    def __init__(self, meta: MetaApi, clock: Clock | None = None) -> None:
        self._meta = meta
        self._clock = clock
        self._pools: dict[int, Pool] = {0: Pool(0)}
        self._places: BoundedMap[Place, tuple[Pool, float]] = BoundedMap(PLACES_MAX)
        # Maps the directories that this mount has created to their parents. A new directory has no limits of its own, so it
        # uses its parent's pool.
        self._new_directories: BoundedMap[int, int] = BoundedMap(PLACES_MAX)
        self._shares: dict[int, FileReservation] = {}
        self._commits: dict[asyncio.Future[pb.Response], pb.Request] = {}  # unanswered commits that use quota
        self._renewal: dict[asyncio.Future[pb.Response], int] = {}  # the requests of a running renewal, with their inodes
        self._alarm = Alarm(self._tick, clock)
        self.limited = meta.attachment.limited
        self.epoch = 0  # how often the mount has forgotten which limits apply where
        #: The numbers of the pools that mappings have overdrawn, with the bytes that they may still take without asking.
        self.overdrafts: dict[int, int] = {}
        self.run_in_background: Callable[[Awaitable[object], str], object] = lambda work, description: None
        self.attr_of: Callable[[int], Attr | None] = lambda ino: None

    # --- writing ------------------------------------------------------------------------------------------------------

    def take(self, file: OpenFile, offset: int, length: int) -> bool:
        """Take quota for a write, without waiting. Return False if too little is reserved, or if the growth is unknown."""
        growth = file.data.growth(offset, length)
        if not growth:
            return growth is not None
        if self._renewal:
            return False
        share = self._shares.get(file.ino)
        if share is None:
            pool = self._pool_of(file)
            if pool is None:
                return False
            if not pool.number:
                return True
            share = self._add_share(file, pool)
        return not share.is_in_doubt and self._draw(share, growth)

    async def reserve_for(self, file: OpenFile, offset: int, length: int, *, may_be_short: bool = True) -> int:
        """Take quota for a write, waiting if necessary. Return how many bytes may be written, which is at least one.

        The caller holds `file.exclusive`. Raises FsError: EDQUOT or ENOSPC at a limit, or any other error of the metadata
        service.
        """
        epoch = self.epoch
        try:
            return await self._reserve(file, offset, length, may_be_short)
        finally:
            if epoch != self.epoch:  # only now, so that a stream of moves cannot starve the write
                self.doubt(file.ino)

    async def _reserve(self, file: OpenFile, offset: int, length: int, may_be_short: bool) -> int:
        deadline_s = self._now() + GIVE_UP_S
        backoff = Backoff(_RETRY)
        asks_for_pool = False
        while True:
            growth = file.data.growth(offset, length)
            if growth is None:  # only the chunk map shows which bytes are overwritten, and so need no quota
                await file.data.locate(offset, length)
                continue
            if self.take(file, offset, length):
                return length
            if self._renewal:
                await self._time.sleep(backoff.next())
                deadline_s = self._now() + GIVE_UP_S
                continue
            try:
                pool, is_short = await self._ask(file, 0 if asks_for_pool else growth)
            except FsError as error:
                # EAGAIN: the leader is asking other mounts to return quota. write(2) must not pass that on, so it becomes
                # EDQUOT if they take too long.
                if error.errno == errno.EAGAIN and self._now() < deadline_s:
                    await self._time.sleep(backoff.next())
                    continue
                if error.errno not in (errno.EAGAIN, errno.EDQUOT, errno.ENOSPC):
                    raise
                refusal = FsError(errno.EDQUOT if error.errno == errno.EAGAIN else error.errno, error.detail)
            else:
                if not pool.number:
                    return length
                if not is_short:
                    asks_for_pool = False
                    continue  # another file may have used the grant meanwhile, so `take` must check again
                refusal = FsError(errno.EDQUOT, "a quota is exhausted")
            if self._renewal:
                # Retry after the renewal. The refusal may be wrong, because a commit may have been counted twice.
                continue
            share = self._shares.get(file.ino)
            if not asks_for_pool and (share is None or share.pool.is_lost or share.is_in_doubt):
                # A refusal does not name the file's pool. The write may still fit into that pool's unused quota, or into the
                # file's last unit.
                asks_for_pool = True
                continue
            # POSIX: write what fits, and fail only if nothing does.
            count = self._take_partial(file, offset, length) if may_be_short else 0
            if not count:
                raise refusal
            return count

    async def accept_mapped(self, file: OpenFile, offset: int, length: int) -> bool:
        """Take quota for all these pages of a mapping, or overdraw. Return whether that has begun a new step of an overdraft.

        The caller holds `file.exclusive`. Raises EDQUOT or ENOSPC only in a cluster whose format cannot store the pages. They
        would make the commit of the file's other data fail too.
        """
        share, growth = self._shares.get(file.ino), file.data.growth(offset, length)
        if share is not None and growth and growth <= self.overdrafts.get(share.pool.number, 0):
            self.overdrafts[share.pool.number] -= growth
            file.has_overdrawn = True
            return False
        if share is not None and growth and share.pool.number in self.overdrafts:
            # The leader counts only commits. Without this one, a fast program would be gigabytes ahead of it.
            with contextlib.suppress(FsError):  # the data stays dirty, and the next flush reports the error
                await file.store()
        try:
            await self.reserve_for(file, offset, length, may_be_short=False)
        except FsError as refusal:
            # After any other error the limits are unknown, which is no reason to drop the pages.
            if refusal.errno not in (errno.EDQUOT, errno.ENOSPC) or (answer := await self._ask_about(file.ino)) is None:
                return False
            if answer.overdraft == pb.OVERDRAFT_IMPOSSIBLE:
                self.overdrafts[answer.pool] = 0
                raise
            self._take_partial(file, offset, length)
            self.overdrafts[answer.pool], file.has_overdrawn = OVERDRAFT_STEP, True
            return True
        return False

    async def is_overdrawn(self, ino: int, *, excessively: bool = False) -> bool:
        """Whether mappings have overdrawn a file's pool, and its limits certainly have no room yet."""
        answer = await self._ask_about(ino, STEP_MIN)
        if answer is None or answer.pool not in self.overdrafts:
            return False
        return not excessively or answer.overdraft == pb.OVERDRAFT_EXCESSIVE

    async def _ask_about(self, ino: int, wanted_bytes: int = 0) -> pb.Response | None:
        """Ask for a file's pool, and for quota if some is free. Return None if there is no answer, or no limit."""
        try:
            response = await self._meta.read(pb.Request(reserve_quota=pb.ReserveQuota(ino=ino, wanted=wanted_bytes)))
        except FsError:
            return None
        self._add_grant(response)
        self._alarm.set(IDLE_S)
        return response if response.pool else None

    def _take_partial(self, file: OpenFile, offset: int, length: int) -> int:
        """Take quota for as much of a write as fits, and return its length."""
        share = self._shares.get(file.ino)
        if share is None:
            return 0
        fits, low, high = share.fits(), 0, length
        while low < high:
            middle = (low + high + 1) // 2
            if (file.data.growth(offset, middle) or 0) <= fits:
                low = middle
            else:
                high = middle - 1
        return low if low and self.take(file, offset, low) else 0

    async def _ask(self, file: OpenFile, growth: int) -> tuple[Pool, bool]:
        """Request quota for a file's growth. Returns the pool, and whether the grant was less than needed.

        A request for no growth only finds the pool. No limit refuses it.
        """
        share = self._shares.get(file.ino)
        needed_bytes = units(growth) if share is None or not growth else max(share.lacks(growth) - share.pool.idle, 0)
        wanted_bytes = needed_bytes + (share.pool.step if share is not None else STEP_MIN)
        epoch = self.epoch
        response = await self._meta.read(
            pb.Request(reserve_quota=pb.ReserveQuota(ino=file.ino, needed=needed_bytes, wanted=wanted_bytes))
        )
        pool = self._add_grant(response)
        if self._renewal:
            return pool, False
        pool.step = min(2 * pool.step, STEP_MAX) if response.granted_bytes >= wanted_bytes else STEP_MIN
        attr = self.attr_of(file.ino)
        if attr is not None and epoch == self.epoch:
            self._places.put(self._place(attr), (pool, self._now() + PLACE_S))
        share = self._shares.get(file.ino)
        if share is not None:
            share.is_in_doubt = False
        # Keep the file's share and move it to the new pool, because the file's dirty data still needs quota.
        if share is not None and share.pool.is_lost and pool.number:
            share.pool = pool
            return pool, False
        if share is None or share.pool is not pool:
            self.clean(file.ino)
            if pool.number:
                self._add_share(file, pool)
            return pool, False
        self._alarm.set(IDLE_S)
        return pool, response.granted_bytes < needed_bytes

    def _add_grant(self, response: pb.Response) -> Pool:
        pool = self._pools.setdefault(response.pool, Pool(response.pool))
        pool.idle += response.granted_bytes
        pool.grants += 1
        if response.granted_bytes:
            self.overdrafts.pop(pool.number, None)
        return pool

    def _pool_of(self, file: OpenFile) -> Pool | None:
        attr = self.attr_of(file.ino)
        cached = self._places.get(self._place(attr)) if attr is not None else None
        return cached[0] if cached is not None and cached[1] > self._now() else None

    def _place(self, attr: Attr) -> Place:
        """Return a key that files under the same limits share. A removed or hard-linked file has one per link count."""
        fields = attr.fields
        directory = (fields.nlink and parent_of(attr)) or -fields.ino
        while (parent := self._new_directories.get(directory)) is not None:
            directory = parent
        return (directory, fields.uid, fields.gid, fields.nlink)

    def _add_share(self, file: OpenFile, pool: Pool) -> FileReservation:
        tail = 0 if file.dirty or file.data.is_sparse else file.size % UNIT
        share = self._shares[file.ino] = FileReservation(pool, tail)
        return share

    def _draw(self, share: FileReservation, growth: int) -> bool:
        pool = share.pool
        needed_bytes = max(share.lacks(growth), 0)
        if needed_bytes > pool.idle:
            return False
        pool.idle -= needed_bytes
        pool.used = True
        share.held += needed_bytes
        share.fresh += growth
        return True

    # --- commits ------------------------------------------------------------------------------------------------------

    def charge_commit(self, ino: int, length: int) -> tuple[int, int]:
        """Account for a commit of `length` bytes that is about to be sent. Returns its pool's number and the quota used."""
        share = self._shares.get(ino)
        if share is None:
            return 0, 0
        share.fresh = max(share.fresh - length, 0)
        share.tail = (share.tail + length) % UNIT
        quota_bytes = max(-share.lacks(0), 0)
        share.held -= quota_bytes
        return share.pool.number, quota_bytes

    def sent(self, commit: pb.Request, answer: asyncio.Future[pb.Response]) -> None:
        """Remember a commit that uses quota until it is answered."""
        self._commits[answer] = commit
        answer.add_done_callback(self._commits.pop)

    def refund_commit(self, ino: int, length: int, number: int, quota_bytes: int) -> None:
        """Undo `charge_commit` for a refused commit, whose data is still dirty."""
        share = self._shares.get(ino)
        if share is not None and share.pool.number == number:
            share.held += quota_bytes
            share.fresh += length
            share.tail = (share.tail - length) % UNIT

    def clean(self, ino: int) -> None:
        """Give a file's quota back to its pool, once the file has no dirty data."""
        share = self._shares.pop(ino, None)
        if share is not None:
            share.pool.idle += share.held
            self._alarm.set(IDLE_S)

    # --- directories --------------------------------------------------------------------------------------------------

    def directory_created(self, directory: int, parent: int, epoch: int) -> None:
        """Record that a new directory is under the limits of its parent. `epoch` is from before the request."""
        if self.limited and epoch == self.epoch:
            self._new_directories.put(directory, parent)

    def doubt(self, ino: int) -> None:
        """Make a file's next growth ask for its pool, because it may have another place or owner."""
        if (share := self._shares.get(ino)) is not None:
            share.is_in_doubt = True

    def moved(self) -> None:
        """Forget which limits apply where, after a directory was moved to another parent."""
        self.epoch += 1
        self._places.clear()
        self._new_directories.clear()
        for share in self._shares.values():
            share.is_in_doubt = True

    # --- notifications ------------------------------------------------------------------------------------------------

    def limits_changed(self, limited: bool) -> None:
        self.limited = limited
        self.moved()
        for pool in self._pools.values():
            if pool.idle:
                self._return(pool.number, pool)
        if not limited:
            self.overdrafts.clear()

    def return_unused(self, number: int) -> None:
        """Give a pool's unused quota back to the leader, because other mounts need it. Reply even if there is none."""
        self._return(number, self._pools.get(number))

    def reset(self, reason: str) -> None:
        """Drop all pools after the stream was lost or replaced. See session/events.py for `reason`."""
        self.moved()
        for answer in self._renewal:
            answer.cancel()  # otherwise the next stream would resend it, in addition to its own renewal
        self._renewal, self._pools, self.overdrafts = {}, {0: Pool(0)}, {}
        if reason == EXPIRED:
            self._shares.clear()
        for share in self._shares.values():
            share.pool = Pool(0, is_lost=True)
        # Read `limited` from the attachment only after a reconnect. Before that, notifications may have brought a newer value.
        if reason == RECONNECTED:
            self.limited = self._meta.attachment.limited
            self._begin_renewal()

    # --- renewing -----------------------------------------------------------------------------------------------------

    def _begin_renewal(self) -> None:
        """Request the quota of all accepted data again."""
        needs = [(ino, share.held, 0) for ino, share in self._shares.items() if share.held]
        needs += [
            (commit.commit_slices.ino, commit.commit_slices.reserved_bytes, commit.seq) for commit in self._commits.values()
        ]
        for ino, size, seq in needs:
            request = pb.Request(reserve_quota=pb.ReserveQuota(ino=ino, needed=size, renews=True, commit=seq))
            self._renewal[self._meta.read(request)] = ino
        if needs:
            self.run_in_background(self._finish_renewal(self._renewal), "reserving quota for written data again")

    async def _finish_renewal(self, renewal: dict[asyncio.Future[pb.Response], int]) -> None:
        """Assign the renewed quota to the files. If a request has failed, the file's next write asks again.

        The rest of the renewed quota covers unanswered commits. Those commits do not name a pool of the new stream, so they do
        not use that quota up. It is returned once they are answered.
        """
        answers = zip(renewal.values(), await asyncio.gather(*renewal, return_exceptions=True), strict=True)
        if renewal is not self._renewal:
            return
        pools = {ino: self._add_grant(answer) for ino, answer in answers if isinstance(answer, pb.Response)}
        for ino, share in self._shares.items():
            share.pool = pools.get(ino, share.pool)
            share.held = min(share.held, share.pool.idle)
            share.pool.idle -= share.held
        if self._commits:
            await asyncio.wait(self._commits)
        if renewal is self._renewal:
            self._renewal = {}
            for number in filter(None, self._pools):
                self.return_unused(number)

    # --- returning ----------------------------------------------------------------------------------------------------

    def _return(self, number: int, pool: Pool | None) -> None:
        if self._renewal:  # the renewal gives back all unused quota when it finishes
            return
        size = grants = 0
        if pool is not None:
            size, grants = pool.idle, pool.grants
            pool.idle, pool.step = 0, STEP_MIN
        request = pb.Request(return_quota=pb.ReturnQuota(pool=number, bytes=size, grants=grants))
        self.run_in_background(self._meta.read(request), "returning reserved quota")

    def close(self) -> None:
        """Stop returning idle reservations. The session's end returns them all."""
        self._alarm.close()

    def _tick(self) -> None:
        for pool in self._pools.values():
            if pool.number and pool.idle:
                if pool.used:
                    pool.used = False
                    self._alarm.set(IDLE_S)
                else:
                    self._return(pool.number, pool)

    @property
    def _time(self) -> Clock:
        if self._clock is None:
            self._clock = LoopClock()
        return self._clock

    def _now(self) -> float:
        return self._time.time()
