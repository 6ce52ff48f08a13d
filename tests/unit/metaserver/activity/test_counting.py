"""The rules of counting, without a server: samples, reports, growth, the usage history."""

from __future__ import annotations

import math
import random
from collections import Counter

import pytest

from bench.sessions.reports import latency
from keelfs.core.model import StateSettings
from keelfs.metaserver.activity import history
from keelfs.metaserver.activity.directories import Growth, growth_sources
from keelfs.metaserver.activity.history import UsageSample
from keelfs.metaserver.activity.mount_reports import GAUGE_MAX, REPORT_BYTES_MAX, TEXT_CHARS_MAX, MountReports
from keelfs.metaserver.activity.sampler import RUN, Sampler
from keelfs.protos.latency import BUCKETS
from keelfs.protos.report_pb2 import Latency, MountReport


def test_the_sampler_picks_every_event_when_there_are_few() -> None:
    sampler = Sampler(random.Random(1))
    sampler.pick(10_000)
    sampler.restart()
    sampler.restart()  # a quiet period
    assert [*sampler.pick(3), *sampler.pick(0), *sampler.pick(RUN - 3)] == [
        (index, 1) for index in (*range(3), *range(RUN - 3))
    ]


@pytest.mark.parametrize("batch", [2, 500])
def test_sampling_is_unbiased_for_alternating_operations(batch: int) -> None:
    sampler, counted, samples = Sampler(random.Random(1)), Counter[int](), 0
    for _ in range(20):
        sampler.restart()
        for _ in range(10_000 // batch):
            for index, weight in sampler.pick(batch):
                counted[index % 2] += weight
                samples += 1
    assert samples < 20 * 50
    assert dict(counted) == pytest.approx({0: 100_000, 1: 100_000}, rel=0.15)


def encoded(**fields: object) -> bytes:
    return MountReport(**fields).SerializeToString()


@pytest.mark.parametrize(("is_new", "uptime_s", "counted"), [(True, 6, 700), (False, 6, 0), (True, 3600, 0)])
def test_the_first_report_counts_in_full_only_for_a_new_mount(is_new: bool, uptime_s: int, counted: int) -> None:
    reports = MountReports(100.0)
    reports.is_new = is_new
    first = reports.take(encoded(uptime_ms=1000 * uptime_s, read_bytes=700, cpu_s=2), 105.0)
    assert (first.number("read_bytes"), first.number("cpu_s")) == (counted, 0)
    assert reports.take(encoded(uptime_ms=1000 * uptime_s, read_bytes=750), 110.0).number("read_bytes") == 50


def test_operation_rates_use_only_the_recent_window_and_exclude_lock_calls() -> None:
    reports = MountReports(0.0)
    for now_s in range(100):
        reads = 1000 * min(now_s, 50) + 10 * now_s
        reports.take(encoded(operations={"read": latency(reads, 0.002), "lock": latency(now_s, 30.0)}), now_s)
    recent = reports.recent(100.0)
    assert 15 <= recent.span_s <= 20
    assert (recent.per_s(recent.operations), recent.operations_s / recent.operations) == pytest.approx((10, 0.002))
    assert sum(reports.recent_tally(100.0).durations["operations", "read"].counts) == recent.operations
    assert not reports.recent(200.0).operations
    assert not reports.recent_tally(200.0).durations


BAD_COUNTERS = {
    "backwards": {"meta": latency(9, 0.5), "errors": 9, "store_errors": {"get": 9}},
    "one bucket backwards": {"meta": latency(20, 2.0)},
    "jump": {"meta": latency(1 << 60, 0.5), "errors": 1 << 60, "read_bytes": (1 << 64) - 1, "store_errors": {"get": 1 << 60}},
    "not a number": {"meta": Latency(counts=latency(11, 0.5).counts, sum_s=math.nan), "cpu_s": math.nan},
    "infinite": {"meta": Latency(counts=latency(11, 0.5).counts, sum_s=math.inf), "cpu_s": math.inf},
    "too few buckets": {"store": {"get": Latency(counts=[5], sum_s=1)}},
    "unknown names": {"operations": {"x": latency(1, 0.5)}, "cache_hits": {"y": 1}, "store": {"z": latency(1, 0.5)}},
}


@pytest.mark.parametrize("case", BAD_COUNTERS)
def test_an_impossible_counter_in_a_mount_report_is_treated_as_unchanged(case: str) -> None:
    honest = {"meta": latency(10, 0.5), "errors": 10, "store_errors": {"get": 10}}
    reports = MountReports(0.0)
    reports.take(encoded(**honest), 0.0)
    delta = reports.take(encoded(**honest | BAD_COUNTERS[case], written_bytes=5), 5.0)
    assert (delta.durations, delta.numbers) == ({}, {("written_bytes", ""): 5})


def test_mount_reports_and_their_fields_are_limited_in_size() -> None:
    reports = MountReports(0.0)
    assert reports.take(encoded(host="h" * REPORT_BYTES_MAX), 0.0) is None
    assert reports.take(b"\xff" * 10, 0.0) is None
    assert not reports.has_reported
    reports.take(encoded(host="h" * 1000, dirty_bytes=(1 << 64) - 1), 0.0)
    assert (len(reports.moment.host), reports.moment.dirty_bytes) == (TEXT_CHARS_MAX, GAUGE_MAX)
    assert len(reports.take(encoded(meta=Latency(counts=[1] * 100)), 1.0).durations["meta", ""].counts) == BUCKETS


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        ({"data/run7/a": 100}, ["data/run7/a"]),
        ({f"data/run7/shard{n}": 100 + n for n in range(8)}, ["data/run7"]),
        ({"data/run7/shard0": 100, "data/run7/shard1": 90, "data/run8": 30}, ["data/run7", "data/run8"]),
        ({"a": 100, "b": 100}, ["a", "b"]),
        ({"": 100, "a": 10}, ["", "a"]),
        ({"logs": 100, "logs/old": 30}, ["logs"]),
        ({"data/new": 100, "data/old": -300}, ["data/new"]),
        ({"data/old": -300}, []),
    ],
)
def test_growth_is_attributed_to_the_deepest_directory_that_explains_it(written: dict[str, int], expected: list[str]) -> None:
    subtree_bytes: Counter[str] = Counter()
    for path, size in written.items():
        subtree_bytes.update(dict.fromkeys({"/".join(path.split("/")[:depth]) for depth in range(5)}, size))
    ino = {path: number for number, path in enumerate(subtree_bytes, 1)}
    growths = [
        Growth(1, ino[path], ino[path.rpartition("/")[0]] if path else 0, size, 0) for path, size in subtree_bytes.items()
    ]
    assert sorted([growth.ino for growth in growth_sources(growths)]) == sorted([ino[path] for path in expected])


def test_the_usage_history_is_bounded_and_keeps_recent_samples_in_full() -> None:
    day_s, packed = 86400, b""
    times = [*range(0, 500 * day_s, day_s // 4), *range(500 * day_s, 500 * day_s + 6000, 10)]
    for time_s in times:
        packed = history.with_sample(packed, UsageSample(time_s, time_s, 1))
    samples = history.unpacked(packed)
    assert len(samples) <= history.SAMPLES_MAX
    assert [sample.time_s for sample in samples[-90:]] == times[-90:]
    assert 60 * day_s < samples[0].time_s < 103 * day_s
    shown = history.since(samples, 0)
    assert len(shown) <= history.SHOWN_MAX
    assert (shown[0], shown[-1]) == (samples[0], samples[-1])


def test_an_idle_usage_history_has_two_samples_and_tolerates_a_backward_clock_jump() -> None:
    packed = b""
    for time_s in range(0, 1000, 10):
        packed = history.with_sample(packed, UsageSample(time_s, 7, 1))
    assert history.unpacked(packed) == [(0, 7, 1), (990, 7, 1)]
    assert history.since(history.unpacked(packed), 900) == [(900, 7, 1), (990, 7, 1)]
    assert history.unpacked(history.with_sample(packed, UsageSample(500, 8, 1))) == [(0, 7, 1), (500, 8, 1)]


@pytest.mark.parametrize(
    ("last", "capacity", "full_in_s"),
    [((200, 10), (1000, 0), 80), ((200, 20), (1000, 30), 10), ((200, 20), (0, 0), None), ((50, 10), (1000, 30), None)],
)
def test_the_time_until_a_volume_is_full_is_extrapolated_from_its_growth(
    last: tuple[int, int], capacity: tuple[int, int], full_in_s: float | None
) -> None:
    assert history.full_in_s([UsageSample(0, 100, 10), UsageSample(10, *last)], StateSettings(*capacity, 0)) == full_in_s
