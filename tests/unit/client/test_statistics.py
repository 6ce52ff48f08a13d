"""The components of a mount's statistics, with simulated time. tests/system/cli/test_cli_profile.py uses real mounts."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import random
import threading
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from keelfs.admin.mounting.time_profile import TimeUsage, usage_of
from keelfs.base.processes import Process, ProcessCache, read_process
from keelfs.client.blocks.settings import DataSettings
from keelfs.client.cache.dir_cache import DirCache
from keelfs.client.data.data_path import StoreDataPath
from keelfs.client.lease.router import Router
from keelfs.client.operations import DirItem
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.session.session import FrameLimits, Session
from keelfs.client.session.slice_service import MetaSliceService
from keelfs.client.statistics import endpoint, operation_log
from keelfs.client.statistics.jobs import job_of
from keelfs.client.statistics.meter import GROUPS, SAMPLES_MAX, SLOW_S, RequestMeter
from keelfs.client.statistics.operation_log import Filter, LoggedOperation, OperationBatch, OperationLog
from keelfs.client.statistics.paths import InodePaths
from keelfs.client.statistics.reports import Reporter, Statistics
from keelfs.client.volume_url import VolumeUrl
from keelfs.fuseclient.kernel.loop import request_name
from keelfs.fuseclient.kernel.routes import routes
from keelfs.objects.durations import StoreMeter, Waits
from keelfs.objects.object_store import ObjectDenied, ObjectMissing, ObjectStoreError, UrlNeeded
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.latency import MOUNT_OPERATIONS, Durations
from keelfs.protos.report_pb2 import MountReport
from tests.kit.client.manual_threads import ManualClock
from tests.kit.stores.memory_store import MemoryStore
from tests.kit.waiting import until
from tests.unit.client.fake_meta_service import FakeMeta

ROOT, FILE, DIRECTORY = 1, 8, 4


def make_meter(uploads: Waits | None = None) -> RequestMeter:
    return RequestMeter(Waits(), uploads or Waits(), ROOT, random.Random(0).random)


def answer(meter: RequestMeter, name: str, duration_s: float, *, uid: int = 0, ended_s: float = 0.0) -> None:
    """Record an answered request, as a driver does."""
    lane, now_s = meter.lanes[name].at_once, ended_s or time.monotonic()
    lane.countdown -= 1
    if lane.countdown <= 0 or duration_s >= meter.record_from_s:
        meter.record((lane, now_s - duration_s, ROOT, None, uid, 0), now_s, None, 0)


def statistics_of(meter: RequestMeter) -> Any:
    return SimpleNamespace(requests=meter, mountpoint=Path("/mnt"), meta=SimpleNamespace(root=ROOT), dirs=DirCache())


def test_every_fuse_request_type_belongs_to_a_statistics_group() -> None:
    assert {request_name(route.opcode) for route in routes(0).values()} | {*MOUNT_OPERATIONS} == set(GROUPS)


@pytest.mark.full
@pytest.mark.parametrize("tapped", [False, True])
def test_counts_and_slow_requests_are_exact_and_the_rest_is_a_fair_sample(tapped: bool) -> None:
    meter, tapped_requests, before = make_meter(), [], [0] * 17
    if tapped:
        meter.tap(tapped_requests.append, 0.0)
    for number in range(1, 60_001):  # a fixed gap between samples could see only one of the two users
        answer(meter, "getattr", 0.3 if number % 1000 == 0 else 0.0004 if number % 2 else 0.00002, uid=number % 2)
        if number % 7001 == 0 or number == 60_000:
            counts = meter.report(0.0).operations["getattr"].counts
            assert sum(counts) == number
            assert all(new >= old for new, old in zip(counts, before, strict=True))
            before = list(counts)
    assert len(tapped_requests) == (60_000 if tapped else 0)
    assert len(meter.samples) < 1000
    assert sum(sample.weight for sample in meter.samples) == 60_000
    assert [sample.weight for sample in meter.samples if sample.duration_s >= SLOW_S] == [1] * 60
    assert sum(sample.weight for sample in meter.samples if sample.uid) == pytest.approx(30_000, rel=0.2)
    assert meter.report(0.0).operations["getattr"].sum_s == pytest.approx(60 * 0.3 + 30_000 * 0.00042, rel=0.1)


def test_the_sampling_interval_grows_under_load_and_shrinks_afterwards() -> None:
    meter = make_meter()
    for _ in range(5000):
        answer(meter, "open", 0.00001)
    meter.next_period()
    for _ in range(1000):
        answer(meter, "open", 0.00001, uid=5)
    assert sum(sample.uid == 5 for sample in meter.samples) < 15
    meter.next_period()
    meter.next_period()
    for _ in range(8):
        answer(meter, "open", 0.00001, uid=7)
    assert meter.settle() == 6008
    assert [sample.weight for sample in meter.samples if sample.uid == 7] == [1] * 8


def test_statistics_count_waiting_requests_as_cache_misses_but_no_lock_wait_as_a_hang() -> None:
    meter = make_meter()
    answer(meter, "lookup", 0.00001)
    meter.begin("a", (meter.lanes["setlkw"].waiting, 10.0, ROOT, None, 0, 0))
    meter.begin("b", (meter.lanes["statx"].waiting, 18.0, ROOT, None, 0, 0))
    report = meter.report(20.0)
    assert (report.requests_waiting, report.longest_wait_ms, set(report.operations)) == (2, 2000, {"lookup"})
    meter.end("b", 21.0, None, 0)
    report = meter.report(22.0)
    assert (report.requests_waiting, report.longest_wait_ms, report.operations["getattr"].sum_s) == (1, 0, 3.0)
    assert (report.cache_hits, report.cache_misses) == ({"metadata": 1}, {"metadata": 1})


def test_only_requests_that_store_data_wait_for_uploads() -> None:
    times = iter((1.0, 2.0, 6.0))
    uploads = Waits(lambda: next(times))
    meter = make_meter(uploads)
    first = uploads.begin()
    for name in ("fsync", "mkdir"):
        meter.begin(name, (meter.lanes[name].waiting, 1.5, ROOT, None, 0, 0))
    second = uploads.begin()
    assert uploads.longest_s(3.0) == 2.0
    uploads.end(first)
    assert uploads.longest_s(3.0) == 1.0
    uploads.end(second)
    for name in ("fsync", "mkdir"):
        meter.end(name, 8.0, None, 0)
    assert [(sample.duration_s, sample.store_s) for sample in meter.samples] == [(6.5, 4.5), (6.5, 0.0)]


def refused_url() -> UrlNeeded:
    error = UrlNeeded("refused")
    error.__cause__ = ObjectDenied("403")
    return error


@pytest.mark.parametrize(
    ("error", "attempts", "errors"),
    [
        (ObjectStoreError("503", transient=True), 1, 1),
        (ObjectMissing("key"), 1, 0),
        (UrlNeeded("none yet"), 0, 0),
        (refused_url(), 1, 1),
    ],
)
def test_only_real_store_failures_count_as_errors(error: Exception, attempts: int, errors: int) -> None:
    def fail() -> None:
        raise error

    meter = StoreMeter()
    with pytest.raises(type(error)):
        meter.timed("get", fail)
    report = meter.report()
    assert (sum(report.store["get"].counts), report.store_errors["get"]) == (attempts, errors)


async def test_round_trip_statistics_exclude_lock_waits_and_count_a_batch_once() -> None:
    session = Session(FrameLimits())
    session.round_trips = Durations()
    session.submit(pb.Request(getattr=pb.GetAttr(ino=1)), change=False, asked_s=9.0)
    session.submit(pb.Request(lock_wait={}), change=False, asked_s=1.0)
    for _ in range(3):
        session.submit(pb.Request(unlink=pb.Unlink(parent=1, name=b"f")), change=True)
    session.time_batch(8.0)
    session.next_frame()
    session.take([pb.Response(id=id) for id in range(1, 6)], 10.0)
    assert (sum(session.round_trips.counts), session.round_trips.sum_s) == (2, 3.0)


def test_a_named_thread_resolves_to_its_process_and_program() -> None:
    processes: list[Process | None] = []

    def resolve_self() -> None:
        Path("/proc/thread-self/comm").write_text("loader")
        processes.append(read_process(threading.get_native_id()))

    thread = threading.Thread(target=resolve_self)
    thread.start()
    thread.join()
    assert processes == [Process(os.getpid(), Path("/proc/self/comm").read_text().strip())]
    assert read_process(1 << 30) is None


def test_the_process_cache_notices_exec_and_keeps_the_name_after_exit() -> None:
    names = ["sh", "cp"]
    reads: list[int] = []

    def read(thread: int) -> Process | None:
        reads.append(thread)
        return Process(thread, names.pop(0)) if names else None

    processes = ProcessCache(read)
    assert [processes.of(7, at_ms / 1000).name for at_ms in range(10_000)] == ["sh", *["cp"] * 9999]
    assert len(reads) < 10


async def test_inode_paths_survive_removals_and_a_lost_connection() -> None:
    dirs = DirCache()
    for parent, name, ino, kind in (
        (ROOT, b"d", 2, DIRECTORY),
        (2, b"open", 3, FILE),
        (2, b"gone", 4, FILE),
        (2, b"x", 5, FILE),
    ):
        dirs.set(parent, DirItem(name, ino, kind, 0, None))
    dirs.remove(2, b"gone")
    dirs.clear({3})
    dirs.set(6, DirItem(b"a", 7, DIRECTORY, 0, None))
    dirs.set(7, DirItem(b"b", 6, DIRECTORY, 0, None))
    paths = InodePaths(Path("/mnt"), ROOT, dirs)
    await paths.search(range(1, 8))
    assert [paths.of(ino) for ino in range(1, 6)] == ["/mnt", "/mnt/d", "/mnt/d/open", "/mnt/d/gone", "[inode 5]"]
    assert paths.of(5, b"\xff") == "[inode 5]/\udcff"
    assert paths.of(6).endswith("/b/a/b")


async def test_statistics_resolve_a_path_through_a_possibly_stale_cached_name() -> None:
    """A refused rmdir puts the name in doubt, perhaps before the log has described the requests below it."""
    dirs = DirCache()
    dirs.set(ROOT, DirItem(b"d", 2, DIRECTORY, 0, None))
    dirs.doubt(ROOT, b"d")
    paths = InodePaths(Path("/mnt"), ROOT, dirs)
    await paths.search([2])
    assert paths.of(2) == "/mnt/d"


@pytest.mark.full
async def test_a_profile_reports_the_shorter_span_when_the_sample_ring_is_full() -> None:
    meter, batches, now_s = make_meter(), [], time.monotonic()
    for number in reversed(range(SAMPLES_MAX + 10_000)):
        answer(meter, "open", 0.01, ended_s=now_s - number / 100)

    async def send(batch: OperationBatch) -> None:
        batches.append(batch)

    await OperationLog(statistics_of(meter), Filter(operations=["flush"]), send).recent(3600)
    ((since_ns, until_ns),) = [batch.span_ns for batch in batches]
    assert SAMPLES_MAX / 100 - 1 < (until_ns - since_ns) / 1e9 < SAMPLES_MAX / 100 + 90


def test_time_usage_excludes_time_spent_before_the_measured_interval() -> None:
    hanging = LoggedOperation(0, "fsync", "waiting", 40.0, 10.0, 30.0, 1, "db", 0, "/mnt/f", "", 0)
    fast = LoggedOperation(35 * 10**9, "lookup", "ok", 0.001, 0.0, 0.0, 1, "db", 0, "/mnt/f", "", 0, 1000)
    lock = LoggedOperation(35 * 10**9, "setlkw", "ok", 2.0, 0.0, 0.0, 1, "db", 0, "/mnt/f", "", 0)
    usage = usage_of([hanging, fast, lock], 30 * 10**9)
    assert usage == TimeUsage(1002, 3, 1, 13.0, 2.5, 7.5, 2.0, 1.0, round(43 / 1002, 7), 40.0)


@pytest.mark.parametrize(
    ("log_filter", "selected"),
    [
        (Filter(operations=["xattr", "read"]), ["getxattr"]),
        (Filter(operations=["opendir"]), ["opendir"]),
        (Filter(process=str(os.getpid())), ["opendir"]),
        (Filter(process=Path("/proc/self/comm").read_text().strip()), ["opendir"]),
        (Filter(uid=0), ["getxattr", "opendir"]),
        (Filter(from_s=0.5), ["mkdir", "rename"]),
        (Filter(errors=True), ["getxattr"]),
        (Filter(path="/mnt/a"), ["mkdir", "rename"]),
        (Filter(path="/mnt/ab"), ["rename"]),
    ],
)
async def test_each_filter_selects_the_matching_operations(log_filter: Filter, selected: list[str]) -> None:
    meter, names, now_s = make_meter(), [], time.monotonic()
    for name, duration_s, request, uid, pid, code in (
        ("getxattr", 0.1, SimpleNamespace(name=b"a"), 0, 0, errno.ENODATA),
        ("opendir", 0.1, None, 0, os.getpid(), 0),
        ("mkdir", 1.0, SimpleNamespace(name=b"a"), 5, 0, 0),
        ("rename", 1.0, SimpleNamespace(name=b"ab", newdir=ROOT, newname=b"a"), None, 0, 0),
    ):
        meter.begin(name, (meter.lanes[name].waiting, now_s - duration_s, ROOT, request, uid, pid))
        meter.end(name, now_s, None, code)

    async def send(batch: OperationBatch) -> None:
        names.extend(entry.operation for entry in batch.operations)

    await OperationLog(statistics_of(meter), log_filter, send).recent(600)
    assert names == selected


async def test_reports_are_sent_at_start_periodically_and_on_each_new_stream() -> None:
    clock, meter = ManualClock(), make_meter()
    service = FakeMeta()
    await service.start()
    try:
        meta = await MetaClient.connect(VolumeUrl.parse(f"keel://{service.address}/vol"), "test", router=Router)
        data = StoreDataPath(MemoryStore(), MetaSliceService(meta), DataSettings("vol"))
        statistics = Statistics(Path("/mnt/\udcff"), "1.2", meta, StoreMeter(), data, DirCache())
        statistics.requests = meter

        def reports(stream: int) -> list[MountReport]:
            frames = [frame for connection in service.streams[stream : stream + 1] for frame in connection.frames]
            return [MountReport.FromString(frame.report) for frame in frames if frame.report]

        await until(lambda: meta.connected)
        reporter = Reporter(statistics, clock)
        await until(lambda: reports(0), "the first report")
        answer(meter, "open", 0.001)
        clock.advance(5.0)
        await until(lambda: len(reports(0)) == 2, "the next report")
        assert [list(report.operations) for report in reports(0)] == [[], ["open"]]
        assert (reports(0)[1].mountpoint, reports(0)[1].ByteSize() < 400) == ("/mnt/\ufffd", True)
        service.streams[0].end()
        await until(lambda: reports(1), "a report on the new stream")
        reporter.close()
        await meta.close()
        assert service.live.frames[-1].detach
        assert service.live.frames[-1].report
    finally:
        await service.stop()


def question(**fields: object) -> bytes:
    return json.dumps({"ask": "follow", "filter": Filter()} | fields).encode() + b"\n"


async def test_a_stalled_log_reader_pauses_recording_and_is_told_how_much_it_missed(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(operation_log, "PAUSE_S", 0.001)
    monkeypatch.setattr(endpoint, "UNSENT_BYTES_MAX", 1000)
    meter = make_meter()

    def work_until(condition: Callable[[], bool]) -> bool:
        for _ in range(100):
            answer(meter, "open", 0.00001)
        return condition()

    async with endpoint.serving(home / "socket", statistics_of(meter)):
        reader, writer = await asyncio.open_unix_connection(home / "socket")
        writer.write(question())
        assert json.loads(await reader.readline()) == [[], 0, []]
        assert meter.record_from_s == 0
        await until(lambda: work_until(lambda: meter.record_from_s == SLOW_S), "the mount to stop looking at each request")
        work_until(lambda: True)
        shown = missed = 0
        while shown + missed < meter.settle():
            batch = OperationBatch(*json.loads(await reader.readline()))
            shown, missed = shown + len(batch.operations), missed + batch.missed
        assert (shown + missed, missed >= 100, meter.record_from_s) == (meter.settle(), True, 0)
        writer.close()
        await until(lambda: meter.record_from_s == SLOW_S, "the mount to notice that the reader has left")


async def test_a_hanging_request_is_shown_once_and_again_when_it_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(operation_log, "PAUSE_S", 0.001)
    meter, results = make_meter(), []

    async def send(batch: OperationBatch) -> None:
        results.extend(entry.result for entry in batch.operations)

    meter.begin("key", (meter.lanes["fsync"].waiting, time.monotonic() - 5, ROOT, None, 0, 0))
    following = asyncio.create_task(OperationLog(statistics_of(meter), Filter(from_s=2.0), send).follow())
    await until(lambda: results)
    assert meter.record_from_s == SLOW_S
    answer(meter, "open", 3.0)
    await until(lambda: "ok" in results)
    meter.end("key", time.monotonic(), None, errno.EIO)
    await until(lambda: "EIO" in results)
    following.cancel()
    assert results == ["waiting", "ok", "EIO"]


@pytest.mark.parametrize(
    "malformed",
    [b"\n", b"[]\n", b"[" * 50_000 + b"\n", b"x" * 70_000, question(filter=[0] * 9), question(filter=[(), "", 0, "", "x"])],
    ids=range(6),
)
@pytest.mark.usefixtures("deep_recursion")
async def test_a_malformed_query_closes_only_its_own_connection(home: Path, malformed: bytes) -> None:
    meter = make_meter()
    async with endpoint.serving(home / "socket", statistics_of(meter)):
        for query, is_answered in ((malformed, False), (question(ask="recent", seconds=1), True)):
            reader, writer = await asyncio.open_unix_connection(home / "socket")
            writer.write(query)
            (reply,) = await asyncio.gather(reader.read(), return_exceptions=True)
            assert (isinstance(reply, bytes) and bool(reply)) == is_answered
            writer.close()
    assert meter.record_from_s == SLOW_S


POD = "0a1b2c3d-1111-2222-3333-444455556666"


@pytest.mark.parametrize(
    ("cgroup", "environ", "job"),
    [
        ("0::/system.slice/n1_slurmstepd.scope/job_47/step_0/user/task_0", "SLURM_JOB_ID=1\0", "job 47"),
        ("4:memory:/slurm_n1/uid_1000/job_47/step_batch", "", "job 47"),
        ("0::/", "A=b\0SLURM_JOB_ID=47\0", "job 47"),
        (f"0::/kubepods/burstable/pod{POD}/abc", "", f"pod {POD}"),
        (f"0::/kubepods.slice/kubepods-pod{POD.replace('-', '_')}.slice/cri.scope", "", f"pod {POD}"),
        ("0::/user.slice/job_3", "MY_SLURM_JOB_ID=1\0SLURM_JOB_ID=secret\0", ""),
    ],
)
def test_a_job_or_pod_is_identified_from_the_cgroup_or_environment(tmp_path: Path, cgroup: str, environ: str, job: str) -> None:
    assert not job_of(str(tmp_path))  # the process has ended
    (tmp_path / "cgroup").write_text(cgroup)
    (tmp_path / "environ").write_text(environ)
    assert job_of(str(tmp_path)) == job


def test_mount_reports_rank_users_by_activity_and_omit_idle_users() -> None:
    meter = make_meter()
    for number in range(40_000):
        answer(meter, "getattr", 1e-5, uid=7 if number < 10_000 else 8)
    meter.next_period()
    first, second = meter.report(0).users
    assert (first.uid, first.operations_per_s / second.operations_per_s) == (8, pytest.approx(3, rel=0.1))
    for _ in range(3):
        meter.next_period()
    assert not meter.report(0).users
