"""The disk cache: its size limit, the free space it leaves, processes that share a directory, and disks that hang or fail."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
import os
import shutil
import stat
import threading
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from keelfs.base.errors import ClientError
from keelfs.client.blocks.block_cache import UNVERIFIED, BlockCache, CacheDisk, unless_it_hangs
from keelfs.client.blocks.cache_settings import CacheSettings, parse_directories, parse_free_share
from keelfs.client.blocks.disk import files, usage
from keelfs.client.blocks.disk.cache_disk import directory_of
from keelfs.client.blocks.disk.health import TICK_S, TIMEOUT_TICKS
from keelfs.client.blocks.disk.policy import KEPT_NS, SECOND_NS
from keelfs.objects import block
from keelfs.objects.block import SEGMENT_BYTES, BlockId
from tests.kit.client.manual_threads import ManualClock
from tests.kit.waiting import until

PAGE = files.PAGE_BYTES
DATA = (bytes(PAGE),)


class Site:
    """A cache directory and a clock. Limits count pages, and each file takes one."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.now_ns = time.time_ns()

    def open(self, limit: int = 100, identity: str = "id", free: float = 0.0, owner: str = "") -> CacheDisk:
        disk = CacheDisk(self.directory, identity, limit * PAGE, free, owner, lambda: self.now_ns)
        disk.prepare()
        return disk

    def wait(self, seconds: float) -> None:
        self.now_ns += round(seconds * SECOND_NS)

    def read(self, disk: CacheDisk, names: str) -> str:
        """Read one block per letter of `names`, caching each miss as the disk tier does. Return the letters that were hits."""
        hits = ""
        for name in names:
            self.wait(2)
            if disk.read(f"v/{name}") is None:
                disk.put(f"v/{name}", DATA)
            else:
                hits += name
        return hits

    def warm(self, disk: CacheDisk, names: str) -> bool:
        is_cached = []
        for name in names:
            self.wait(2)
            is_cached.append(disk.holds(f"v/{name}", renew=True) or disk.put(f"v/{name}", DATA))
        return all(is_cached)

    def cached_names(self) -> str:
        return "".join(sorted(path.name for path in self.directory.glob("blocks/**/*") if path.is_file()))

    def plant(self, folders: int, files_each: int) -> None:
        """Create cached files that the usage record does not count."""
        for folder in range(folders):
            (top := Path(directory_of(self.directory, "id"), f"v/chunks/0/{folder}")).mkdir(parents=True)
            for number in range(files_each):
                (top / f"{number}").write_bytes(b"old")


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path / "cache")


def failing(code: int) -> Callable[..., Any]:
    def fail(*_: object) -> None:
        raise OSError(code, os.strerror(code))

    return fail


# files


def test_a_cached_block_can_be_read_opened_and_dropped(site: Site) -> None:
    disk = site.open()
    assert disk.put("v/a", (b"hel", bytearray(b"lo")))
    assert [disk.read("v/a", *span) for span in ((), (1, 3), (-2,), (3, 1 << 62), (9,))] == [
        b"hello",
        b"ell",
        b"lo",
        b"lo",
        b"",
    ]
    assert (disk.read("v/b"), disk.open("v/b"), site.open(identity="other").read("v/a")) == (None, None, None)
    fd, size = disk.open("v/a") or pytest.fail("not cached")
    assert os.read(fd, size) == b"hello"
    os.close(fd)
    assert disk.put("v/a", (b"hello",))
    assert disk.usage.used == PAGE
    disk.drop("v/a")
    assert (disk.read("v/a"), disk.usage.used) == (None, 0)


def test_a_block_larger_than_the_limit_is_not_cached_and_evicts_nothing(site: Site) -> None:
    disk = site.open(1)
    site.warm(disk, "a")
    assert not disk.holds("v/b", renew=True)
    assert not disk.put("v/b", DATA * 2)
    assert site.cached_names() == "a"


@pytest.mark.parametrize("code", [errno.EACCES, errno.ENOSPC, errno.EIO])
def test_a_failed_write_leaves_no_file_and_no_usage(site: Site, monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    disk = site.open()
    monkeypatch.setattr("keelfs.client.blocks.disk.cache_disk.write_all", failing(code))
    assert not disk.put("v/a", DATA)
    assert (site.cached_names(), disk.usage.used, disk.space.is_full) == ("", 0, code == errno.ENOSPC)


BLOCK = BlockId("uuid", 1, 0, 3 * SEGMENT_BYTES)
OBJECT = bytes(block.encode(os.urandom(BLOCK.size), BLOCK))


def put_segment(disk: CacheDisk, number: int, source: bytes = OBJECT) -> bool:
    offset = number * SEGMENT_BYTES
    return disk.put_pieces(
        "v/a", [(BLOCK.size, OBJECT[BLOCK.size :]), (offset, source[offset : offset + SEGMENT_BYTES])], BLOCK
    )


def test_cached_segments_are_stored_sparsely_and_become_a_whole_object_when_complete(site: Site) -> None:
    disk = site.open()
    assert put_segment(disk, 1)
    assert disk.read_pieces("v/a", 0, 2 * SEGMENT_BYTES) == bytes(SEGMENT_BYTES) + OBJECT[SEGMENT_BYTES : 2 * SEGMENT_BYTES]
    assert SEGMENT_BYTES < disk.usage.used < 2 * SEGMENT_BYTES
    assert put_segment(disk, 0)
    assert put_segment(disk, 2, b"x" * BLOCK.size)
    assert site.cached_names() == "a.pieces"
    assert put_segment(disk, 2)
    assert put_segment(disk, 0)
    assert (site.cached_names(), disk.read("v/a"), disk.usage.used) == ("a", OBJECT, files.pages(len(OBJECT)))


def test_caching_a_whole_object_replaces_its_cached_segments(site: Site) -> None:
    disk = site.open()
    put_segment(disk, 1)
    assert disk.put("v/a", (OBJECT,))
    assert (site.cached_names(), disk.usage.used) == ("a", files.pages(len(OBJECT)))


def test_reading_a_block_piece_by_piece_does_not_count_as_reuse(site: Site) -> None:
    disk = site.open(20)
    site.warm(disk, "bcdefghijklmnopqrstu")
    for number in range(3):
        site.wait(5)
        assert not put_segment(disk, number)


# eviction


def test_a_warm_up_evicts_the_least_recently_used_block_even_after_a_restart(site: Site) -> None:
    site.warm(disk := site.open(3), "abc")
    assert site.read(disk, "a") == "a"
    assert site.warm(reopened := site.open(3), "d")
    assert (site.cached_names(), reopened.usage.used) == ("acd", 3 * PAGE)


def test_written_blocks_evict_nothing_and_are_evicted_by_reads(site: Site) -> None:
    site.warm(disk := site.open(3), "ab")
    assert [disk.put(f"v/{name}", DATA, displaces=False) for name in "xy"] == [True, False]
    site.read(disk, "c")
    assert site.cached_names() == "abc"


def test_the_cached_working_set_survives_one_scan_but_not_repeated_scans(site: Site) -> None:
    site.read(disk := site.open(4), "abcdabcd")
    site.read(disk, "mnopqrstuvwxyz")
    assert site.cached_names() == "abcd"
    site.read(site.open(4), "wxyz" * 2)
    assert site.cached_names() == "wxyz"


@pytest.mark.parametrize("pause_s", [0, 86400])
def test_a_data_set_larger_than_the_cache_gets_hits_in_each_epoch(site: Site, pause_s: int) -> None:
    site.read(disk := site.open(5), "abcdef")
    for _ in range(3):
        site.wait(pause_s)
        assert len(site.read(disk, "abcdef")) == 5


def test_a_warm_up_waits_if_a_file_that_is_being_written_has_all_the_space(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    disk, has_begun, is_awaited = site.open(1), threading.Event(), threading.Event()

    def write_slowly(fd: int, parts: tuple[bytes]) -> None:
        has_begun.set()
        is_awaited.wait()
        os.write(fd, *parts)

    monkeypatch.setattr("keelfs.client.blocks.disk.cache_disk.write_all", write_slowly)
    monkeypatch.setattr("keelfs.client.blocks.disk.cache_disk.CacheDisk._changing", lambda *_: contextlib.nullcontext())
    monkeypatch.setattr("keelfs.client.blocks.disk.space.time", SimpleNamespace(sleep=lambda _: is_awaited.set()))
    (first := threading.Thread(target=disk.put, args=("v/a", DATA), daemon=True)).start()
    has_begun.wait()
    assert site.warm(disk, "b")
    first.join()
    assert site.cached_names() == "b"


def test_files_with_future_timestamps_are_evicted_first(site: Site) -> None:
    disk = site.open(2)
    site.wait(1e8)
    site.warm(disk, "a")
    site.wait(-1e8)
    site.warm(disk, "bc")
    assert site.cached_names() == "bc"


@pytest.mark.full
def test_sampling_finds_the_old_files_among_many_directories(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keelfs.client.blocks.disk.space._SAMPLES_AT_FIRST", 64)
    site.plant(40, 10)
    site.now_ns = time.time_ns() + max(KEPT_NS)
    disk = site.open(400)
    disk.maintain()
    keys = [f"v/chunks/1/{number // 10}/{number}" for number in range(240)]
    for key in keys:
        assert disk.holds(key, renew=True) or disk.put(key, DATA)
    assert all(map(disk.holds, keys))
    assert disk.usage.used == 400 * PAGE


# a limit that processes share


@pytest.mark.full
def test_processes_share_one_cache_size_limit_across_volumes(site: Site) -> None:
    disks = [site.open(10, f"volume {number % 2}") for number in range(4)]

    def fill(disk: CacheDisk) -> None:
        for number in range(50):
            disk.holds(key := f"v/{id(disk)}/{number}/x", renew=True)
            disk.put(key, DATA)

    threads = [threading.Thread(target=fill, args=(disk,)) for disk in disks]
    for step in (threading.Thread.start, threading.Thread.join):
        for thread in threads:
            step(thread)
    site.wait(20)
    disks[0].maintain()
    assert 5 <= len(site.cached_names()) == disks[0].usage.used // PAGE <= 10


@pytest.mark.parametrize("owner", ["", "/mnt/other"])
def test_a_second_user_with_a_smaller_limit_does_not_empty_the_cache(site: Site, owner: str) -> None:
    site.warm(site.open(10, owner="/mnt/large"), "abcdef")
    site.read(small := site.open(2, owner=owner), "x")
    site.wait(86400)
    small.maintain()
    assert (site.cached_names(), small.usage.limit) == ("abcdefx", 10 * PAGE)
    site.now_ns += usage.LIMIT_KEPT_NS
    for _ in range(2):
        small.maintain()
        site.wait(20)
    assert len(site.cached_names()) == 2


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_remount_shrinks_the_cache_unless_another_process_has_a_higher_limit(site: Site, is_shared: bool) -> None:
    other = site.open(10)
    site.warm(site.open(10, owner="/mnt"), "abcdef")
    reopened = site.open(2, owner="/mnt")
    reopened.maintain()
    if is_shared:
        other.maintain()
    site.wait(20)
    reopened.maintain()
    assert site.cached_names() == ("abcdef" if is_shared else "ef")


def test_a_stopped_process_holding_the_usage_lock_blocks_no_other_process(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage, "_LOCK_TRIES", 2)
    disk = site.open(3)
    with (site.directory / "usage").open() as record:
        fcntl.flock(record, fcntl.LOCK_EX)
        assert site.warm(disk, "abcd")
        assert site.cached_names() == "bcd"
    disk.maintain()
    assert site.open(3).usage.used == 3 * PAGE


# counting


def test_startup_scans_nothing_and_short_lived_processes_continue_the_sweep(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(usage, "_STEP_ENTRIES", 25)
    site.plant(12, 10)
    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", pytest.fail)
        disk = site.open(1000)
        assert disk.read("v/chunks/0/3/3") == b"old"
    disk.maintain()
    assert 0 < disk.usage.used < 50 * PAGE
    for key in ("v/chunks/0/0/behind", "v/chunks/0/9/ahead"):
        assert disk.put(key, DATA)
    for _ in range(8):
        site.wait(1)
        (disk := site.open(1000)).maintain()
    assert disk.usage.used == 122 * PAGE


def test_the_disk_cache_skips_its_sweep_if_the_progress_cannot_be_recorded(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = site.open()
    (site.directory / "usage").unlink()
    monkeypatch.setattr(os, "scandir", pytest.fail)
    disk.maintain()


def test_the_sweep_cleans_up_after_a_killed_process(site: Site) -> None:
    site.read(disk := site.open(), "a")
    top = Path(directory_of(site.directory, "id"), "v")
    disk.usage.take(f"{top}/never written", 50 * PAGE)
    site.wait(100)
    for name, age_s in ((".tmp-old", 7200), (".tmp-young", 10)):
        (top / name).write_bytes(b"half")
        os.utime(top / name, (site.now_ns / SECOND_NS - age_s,) * 2)
    disk.maintain()
    assert (site.cached_names(), disk.usage.used) == (".tmp-younga", 2 * PAGE)


@pytest.mark.parametrize("contents", [b"", b"torn", b"\xff" * 5000])
def test_a_damaged_usage_record_is_rebuilt(site: Site, contents: bytes) -> None:
    site.read(disk := site.open(), "abc")
    (site.directory / "usage").write_bytes(contents)
    disk.maintain()
    assert (disk.usage.used, disk.usage.limit) == (3 * PAGE, 100 * PAGE)


@pytest.mark.parametrize("pattern", ["cache", "cache/*", "cache/blocks", "cache/blocks/*/v/*"])
def test_a_full_cache_keeps_working_after_its_files_are_deleted(site: Site, pattern: str) -> None:
    site.warm(disk := site.open(3), "abcd")
    for path in list(site.directory.parent.glob(pattern)):
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    disk.maintain()
    assert site.directory.exists() == (pattern != "cache")
    site.read(disk, "xyz")
    assert (site.cached_names(), disk.usage.used) == ("xyz", 3 * PAGE)
    assert stat.S_IMODE(os.stat(directory_of(site.directory, "id")).st_mode) == 0o700


# the share of the disk that stays free


@pytest.mark.parametrize("scarce", ["bytes", "inodes"])
def test_the_cache_shrinks_to_keep_part_of_the_disk_free(
    site: Site, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, scarce: str
) -> None:
    def statvfs(_: object) -> SimpleNamespace:
        free = 100 - used_by_others - len(site.cached_names())
        if scarce == "bytes":  # and no inodes at all, like btrfs
            return SimpleNamespace(f_frsize=PAGE, f_blocks=100, f_bavail=free, f_files=0, f_favail=0)
        return SimpleNamespace(f_frsize=PAGE, f_blocks=1000, f_bavail=1000, f_files=100, f_favail=free)

    monkeypatch.setattr(os, "statvfs", statvfs)
    used_by_others, disk = 71, site.open(free=0.25)
    assert site.warm(disk, "abcdef")
    assert site.cached_names() == "cdef"
    used_by_others = 73
    disk.maintain()
    assert (site.cached_names(), disk.space.is_full) == ("ef", False)
    used_by_others = 90
    disk.maintain()
    assert not site.warm(disk, "xy")
    disk.maintain()
    assert (site.cached_names(), disk.usage.used, disk.space.is_full, caplog.text.count("--cache-free")) == ("", 0, True, 1)
    used_by_others = 0
    disk.maintain()
    assert (disk.space.is_full, site.warm(disk, "z")) == (False, True)


# options


def test_cache_directories_and_the_free_share_are_parsed() -> None:
    assert parse_directories("/a:b:/a") == (Path("/a"), Path("b").absolute())
    assert [parse_free_share(text) for text in ("0", "0%", "12.5%")] == [0, 0, 0.125]
    for parse, text in ((parse_directories, "/a:"), *((parse_free_share, text) for text in ("0.1", "10", "100%", "-1%"))):
        with pytest.raises(ClientError):
            parse(text)


# several disks, and their faults


class Disks:
    def __init__(self, top: Path) -> None:
        self.top = top
        self.clock = ManualClock()
        self.recovered = threading.Event()  # ends a hang
        self.opened: list[BlockCache] = []

    async def open(self, *names: str) -> BlockCache:
        cache = BlockCache(CacheSettings(tuple(self.top / name for name in names), 120 * PAGE), "id", clock=self.clock)
        self.opened.append(cache)
        await cache.start()
        return cache

    async def tick_until(self, condition: Callable[[], object]) -> None:
        def after_a_tick() -> object:
            self.clock.advance(TICK_S)
            return condition()

        await until(after_a_tick)


@pytest.fixture
async def disks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Disks]:
    monkeypatch.setattr(CacheDisk, "maintain", lambda _: None)
    disks = Disks(tmp_path)
    yield disks
    disks.recovered.set()
    for cache in disks.opened:
        cache.close()


async def places(cache: BlockCache, suffix: str = "") -> list[str | None]:
    keys = [f"v/chunks/0/0/{number // 16}_{number % 16}_4194304{suffix}" for number in range(300)]
    return await asyncio.gather(*(cache.run(key, lambda disk: disk.directory.name) for key in keys))


async def test_losing_a_disk_moves_only_its_blocks(disks: Disks) -> None:
    cache = await disks.open("a", "b", "c")
    before = await places(cache)
    assert (cache.limit_bytes, cache.disks[0].usage.limit) == (120 * PAGE, 40 * PAGE)
    assert all(50 < before.count(name) < 150 for name in "abc")
    assert before == await places(cache, UNVERIFIED)
    after = await places(await disks.open("c", "a"))
    assert all(old in (new, "b") for old, new in zip(before, after, strict=True))
    (disks.top / "b").rename(disks.top / "gone")
    (disks.top / "b").touch()
    assert await places(await disks.open("a", "b", "c")) == after
    with pytest.raises(ClientError, match="cannot use the cache directory"):
        await disks.open("b")


async def test_a_hanging_disk_costs_one_timeout_and_is_used_again_once_it_recovers(disks: Disks) -> None:
    cache = await disks.open("a")
    calls = [cache.run("key", lambda _: disks.recovered.wait()) for _ in range(40)]
    await until(lambda: not cache.disks[0].health.is_idle)
    for _ in range(TIMEOUT_TICKS):
        assert not any(call.done() for call in calls)
        disks.clock.advance(TICK_S)
    assert [call.result() for call in (*calls, cache.run("key", id))] == [None] * 41
    for _ in range(20):
        disks.clock.advance(TICK_S)
        await asyncio.sleep(0)
    assert cache.disks_out == 1
    disks.recovered.set()
    await disks.tick_until(lambda: cache.is_in_service)
    assert await cache.run("key", lambda disk: disk.put("v/a", DATA))


async def test_time_spent_in_the_queue_does_not_count_toward_the_disk_timeout(
    disks: Disks, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("keelfs.client.blocks.block_cache._THREADS", 1)
    cache, turns = await disks.open("a"), threading.Semaphore(0)
    calls = [cache.run("key", lambda _: turns.acquire()) for _ in range(3 * TIMEOUT_TICKS)]
    for call in calls:
        disks.clock.advance(TICK_S)
        turns.release()
        assert await call


@pytest.mark.parametrize("code", [errno.EIO, errno.EROFS])
async def test_a_failing_disk_is_out_of_service_until_a_probe_succeeds(
    disks: Disks, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    cache, write = await disks.open("a"), mock.Mock(side_effect=failing(code))
    with monkeypatch.context() as patch:
        patch.setattr("keelfs.client.blocks.disk.cache_disk.write_all", write)
        for _ in range(3):
            assert cache.is_in_service
            assert await cache.run("key", lambda disk: disk.put("v/a", DATA)) is False
            disks.clock.advance(TICK_S)
        await disks.tick_until(lambda: write.call_count >= 5)
        assert not cache.is_in_service
    await disks.tick_until(lambda: cache.is_in_service)


@pytest.mark.parametrize(("key", "times", "out"), [("v/a", 5, 0), ("v/a", 20, 1), (f"v/a{UNVERIFIED}", 20, 0)])
async def test_repeated_damage_takes_a_disk_out_of_service(disks: Disks, key: str, times: int, out: int) -> None:
    cache = await disks.open("a")
    await asyncio.gather(*(cache.run(key, lambda disk: disk.drop(key)) for _ in range(times)))
    disks.clock.advance(TICK_S)
    assert cache.disks_out == out


async def test_a_client_can_start_and_close_while_its_cache_disk_hangs(disks: Disks, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CacheDisk, "prepare", lambda _: disks.recovered.wait())
    monkeypatch.setattr("keelfs.client.blocks.block_cache.TIMEOUT_TICKS", 0.01)
    starting = asyncio.create_task(disks.open("a"))
    await disks.tick_until(starting.done)
    assert starting.result().disks_out == 1
    starting.result().close()
    assert await unless_it_hangs(disks.recovered.wait) is None


def test_comma_separated_cache_directories_are_refused_unless_the_path_exists(tmp_path: Path) -> None:
    with pytest.raises(ClientError, match="with colons"):
        parse_directories("/nvme0,/nvme1")
    (old := tmp_path / "a,/b").mkdir(parents=True)
    assert parse_directories(str(old)) == (old,)
