"""Assembles the mount's report (protos/report.proto) from all its parts, and sends it to the leader."""

from __future__ import annotations

import os
import socket
import time
from pathlib import Path
from typing import Final

from keelfs.base.chance import CHANCE
from keelfs.base.clock import Alarm, Clock
from keelfs.client.cache.dir_cache import DirCache
from keelfs.client.data.data_path import StoreDataPath
from keelfs.client.files.set_aside import SetAsideList
from keelfs.client.lease.router import Router
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.statistics.meter import RequestMeter
from keelfs.objects.durations import StoreMeter, message
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.latency import Durations
from keelfs.protos.report_pb2 import MountReport

INTERVAL_S: Final = 5.0
_JITTER: Final = 0.1  # spreads out the reports of mounts that attach at the same time, as after a failover
_TEXT_MAX: Final = 255
_REPORT_BYTES_MAX: Final = 8 << 10  # the leader ignores a larger report


class Statistics:
    """The sources of one mount's statistics. For the event loop only."""

    def __init__(
        self,
        mountpoint: Path,
        version: str,
        meta: MetaClient,
        store: StoreMeter,
        data: StoreDataPath,
        dirs: DirCache,
        set_aside: SetAsideList | None = None,
    ) -> None:
        self.mountpoint = mountpoint
        self.meta = meta
        self.dirs = dirs
        self.requests = RequestMeter(data.transfers.fetches, data.transfers.uploads, meta.root)
        self._set_aside = set_aside
        self._version = version
        self._store = store
        self._data = data
        self._round_trips = meta.session.round_trips = Durations()  # a batch of changes under leases counts as one
        self._began_s = time.monotonic()

    def report(self) -> MountReport:
        now_s, data = time.monotonic(), self._data.stats()
        report = self.requests.report(now_s)
        report.MergeFrom(self._store.report())
        report.meta.CopyFrom(message(self._round_trips))
        report.version = self._version
        report.host = _text(socket.gethostname())
        report.mountpoint = _text(self.mountpoint)
        report.uptime_ms = round(1000 * (now_s - self._began_s))
        for counts, outcome in ((report.cache_hits, "hits"), (report.cache_misses, "misses")):
            by_cache = {
                "memory": data[f"memory_{outcome}"],
                "disk": data[f"cache_{outcome}"],
                "group": data[f"group_{outcome}"],
            }
            counts.update({cache: count for cache, count in by_cache.items() if count})
        report.store_retries, report.store_hedged = data["store_retries"], data["store_hedged"]
        report.cache_bytes = data["cache_bytes"]
        report.cache_disks_out, report.cache_disks_full = data["cache_disks_out"], data["cache_disks_full"]
        report.MergeFrom(self._data.transfers.faults())
        report.dirty_bytes = data["dirty_bytes"]
        if isinstance(self.meta.router, Router):
            journal = self.meta.router.journal
            report.journal_changes = len(journal)
            report.dirty_bytes += 0 if journal.packer is None else journal.packer.unstored_bytes
        report.longest_store_wait_ms = round(
            1000 * max(self._data.transfers.fetches.longest_s(now_s), self._data.transfers.uploads.longest_s(now_s))
        )
        report.connected = self.meta.connected
        report.rss_bytes = _rss_bytes()
        report.cpu_s = time.process_time()
        if self._set_aside is not None:
            _add_set_aside(report, self._set_aside)
        return report


def _add_set_aside(report: MountReport, set_aside: SetAsideList) -> None:
    """Add the files that were most recently set aside to a report, as many as fit."""
    report.set_aside_files = set_aside.count
    for entry in reversed(set_aside.named):
        report.set_aside.add(path=_text(entry.path), place=_text(entry.place))
        if report.ByteSize() > _REPORT_BYTES_MAX:
            del report.set_aside[-1]
            return


def _text(name: str | Path) -> str:
    """Return the last _TEXT_MAX bytes of a name as valid UTF-8, which protobuf strings require."""
    return os.fsencode(name)[-_TEXT_MAX:].decode(errors="replace")


def _rss_bytes() -> int:
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:  # no descriptor is left
        return 0


class Reporter:
    """Sends a report now, on each new stream, and about every INTERVAL_S.

    `close` adds a final report to the frame that ends the session.
    """

    def __init__(self, statistics: Statistics, clock: Clock | None = None) -> None:
        self._statistics = statistics
        self._alarm = Alarm(self._send, clock)
        statistics.meta.events.stream_started.subscribe(self._send)
        self._send()

    def close(self) -> None:
        self._statistics.meta.events.stream_started.unsubscribe(self._send)
        self._statistics.meta.sender.final_frame = self._frame().SerializeToString()
        self._alarm.close()

    def _frame(self) -> pb.ClientFrame:
        return pb.ClientFrame(report=self._statistics.report().SerializeToString())

    def _send(self) -> None:
        statistics = self._statistics
        self._alarm.reset(INTERVAL_S * (1 - _JITTER * CHANCE.random()))
        statistics.requests.next_period()
        statistics.meta.receiver.piggyback(self._frame())
