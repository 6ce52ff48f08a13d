"""A mount without a kernel, caches and file data.

It has the real metadata client, so it dials, renews its lease, acknowledges and times out as a mount does. This module adds
what the other parts of a mount send: reports, polls of the delete queue, answers to recalls, access times.
"""

from __future__ import annotations

import asyncio
import functools
import random
import time
from typing import Final

from bench.sessions import reports
from bench.sessions.shared_time import SharedTime
from keelfs import __version__
from keelfs.base.clock import Timer
from keelfs.client.attr import Attr
from keelfs.client.data.delete_worker import BATCH_SLICES, poll_s
from keelfs.client.files.listings import page_request
from keelfs.client.session.events import DORMANT, EXPIRED
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.session.timeouts import Timeouts
from keelfs.client.session.tls import ConnectionSecurity
from keelfs.client.statistics.reports import INTERVAL_S
from keelfs.client.volume_url import VolumeUrl
from keelfs.config.settings import settings
from keelfs.protos import meta_pb2 as pb
from keelfs.protos import packed_entries, recalls
from keelfs.protos.report_pb2 import MountReport

_LOADS: Final = 4
#: These mounts wait for each other's handshakes. A longer stagger keeps them from mistaking that delay for a dead node.
TIMEOUTS: Final = Timeouts(stagger_s=2.0)


@functools.lru_cache(maxsize=256)
def _summary(packed: bytes) -> tuple[int, int]:
    """Return the number of entries in a page, and its last cookie. Cached, because all simulated mounts share one CPU."""
    page = pb.Response(packed_entries=[packed])
    packed_entries.unpack(page)
    return len(page.entries), page.entries[-1].cookie


class SimulatedMount:
    """One simulated mount. Call `connect`, then `begin`."""

    def __init__(self, meta: MetaClient, clock: SharedTime) -> None:
        self.meta = meta
        self.invalidations = 0
        self.has_expired = False  # then it has lost its locks and open files
        self._reporting: Timer | None = None
        self._time = clock
        meta.session.unpack = lambda response: None
        meta.events.notification.subscribe(self._notified)
        meta.events.reset.subscribe(self._reset)

    @classmethod
    async def connect(cls, url: VolumeUrl, name: str, *, access: ConnectionSecurity, clock: SharedTime) -> SimulatedMount:
        options, node = pb.Attach(leases=True), settings().prefer_node
        meta = await MetaClient.connect(url, name, access=access, options=options, node=node, clock=clock, timeouts=TIMEOUTS)
        return cls(meta, clock)

    def begin(self, number: int, *, is_slow: bool, is_idle: bool) -> None:
        """Start to report and to poll. Unless the mount `is_idle`, its reports claim that programs use it."""
        name = MountReport(version=__version__, host=reports.host_of(number), mountpoint="/mnt/data").SerializeToString()
        load = 0 if is_idle else 1 + number % _LOADS
        self._report_now = functools.partial(self._report, name, load, is_slow, time.monotonic())
        self.meta.events.needs_lease.subscribe(lambda: not is_idle)
        self.meta.events.stream_started.subscribe(self._report_now)
        self._report_now()
        self._poll()

    async def list_directory(self, name: bytes) -> int:
        """Read a directory below the root as `ls -l` does, and open a file there. Returns the number of entries."""
        await self._time.turn()
        ino = Attr((await self._read(pb.Request(lookup=pb.Lookup(parent=self.meta.root, name=name)))).attr).ino
        atime_update = self.meta.change(pb.Request(note_reads=pb.NoteReads(inodes=[ino], atime_ns=time.time_ns())))
        total, cookie, eof = 0, 0, False
        while not eof:
            page = await self._read(page_request(ino, cookie))
            parts = list(map(_summary, page.packed_entries)) or [(len(page.entries), page.entries[-1].cookie)]
            total += sum(count for count, _ in parts)
            cookie, eof = parts[-1][1], page.eof
        await self._read(pb.Request(open=pb.Open(ino=ino + 1 + self.meta.session_id % total, want_slices=True)))
        await atime_update
        return total

    async def _read(self, request: pb.Request) -> pb.Response:
        """Send a read on behalf of a program. Check the lease first, as a real mount does before it consults its caches."""
        if (renewal := self.meta.check_lease()) is not None:
            await renewal
        return await self.meta.read(request)

    def _notified(self, notification: pb.Notification) -> None:
        if notification.HasField("recall"):
            self.meta.sender.send_frame(recalls.reply([recalls.target_of(notification.recall)]))
        self.invalidations += notification.HasField("inval_entry")

    def _reset(self, reason: str) -> None:
        self.has_expired |= reason in (DORMANT, EXPIRED)

    def _report(self, name: bytes, load: int, is_slow: bool, began_s: float) -> None:
        if self._reporting is not None:
            self._reporting.cancel()
        self._reporting = self._time.call_later(INTERVAL_S * random.uniform(0.9, 1.0), self._report_now)
        counters = reports.counters(load, 1 + int(time.monotonic() - began_s), is_slow)
        self.meta.receiver.piggyback(pb.ClientFrame(report=name + counters))  # concatenated messages are merged

    def _poll(self) -> None:
        def answered(answer: asyncio.Future[pb.Response]) -> None:
            answer.exception()
            self._time.call_later(poll_s(self.meta.dialer.placement.sessions), self._poll)

        self.meta.read(pb.Request(take_deletes=pb.TakeDeletes(limit=BATCH_SLICES))).add_done_callback(answered)
