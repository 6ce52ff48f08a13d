"""Open files, listings and locks survive a takeover. Also covers pauses that outlast leases or the session."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import mmap
import os
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import keelfs
from keelfs.fuseclient.takeover.driver import TRIES_MAX
from tests.kit.real.cluster import Cluster
from tests.kit.real.held_mounts import Held, children, mounted, require_clean
from tests.kit.real.wait_channels import wait_channel
from tests.kit.waiting import wait_for


@pytest.fixture(scope="module")
def held(cluster: Cluster) -> Iterator[Held]:
    mount = Held(cluster, "held")
    with mounted(mount, "--buffer-size", "32MiB"):
        yield mount
    require_clean(cluster)


def is_eio(error: OSError) -> bool:
    return error.errno == errno.EIO


@pytest.mark.full
def test_an_unlinked_open_file_and_a_listing_survive_a_takeover(held: Held) -> None:
    here = held.path / "listed"
    here.mkdir()
    names = {f"{number:0200}" for number in range(600)}
    for name in names:
        (here / name).touch()
    with (held.path / "removed").open("w+b", buffering=0) as file, os.scandir(here) as listing:
        file.write(b"x" * 100_000)
        os.fsync(file.fileno())
        os.unlink(file.name)
        listed = [next(listing).name]
        held.crash()
        assert os.listdir(held.path)  # through a handle that must not be mistaken for the listing's
        listed += [entry.name for entry in listing]
        assert sorted(listed) == sorted(names)
        assert os.pread(file.fileno(), 200_000, 0) == b"x" * 100_000


@pytest.mark.full
@pytest.mark.parametrize("access", [os.O_WRONLY, os.O_RDWR], ids=["write-only", "read-write"])
def test_a_seek_during_a_takeover_finds_the_end_that_another_mount_has_written(held: Held, access: int) -> None:
    """Regression: the new worker's invalidations made the kernel ignore the size, so the next write overwrote the record."""
    there = held.cluster.mountpoint / f"turns-{access}"
    there.write_bytes(b"first")
    with open(os.open(held.path / there.name, access), "wb", buffering=0) as file, ThreadPoolExecutor(1) as threads:
        with there.open("ab") as other:
            other.write(b" second")
        with held.pause():
            seeking = threads.submit(file.seek, 0, os.SEEK_END)
            wait_for(lambda: waits_in(os.getpid(), "request_wait_answer"), "the GETATTR")
        assert seeking.result() == len(b"first second")
        file.write(b" third")
    assert there.read_bytes() == b"first second third"


def test_a_lock_wait_survives_a_takeover(held: Held) -> None:
    cluster = held.cluster
    with (cluster.mountpoint / "lock").open("w") as other, (held.path / "lock").open("w") as file:
        fcntl.flock(other, fcntl.LOCK_EX)
        with ThreadPoolExecutor() as threads:
            waiting = threads.submit(fcntl.flock, file, fcntl.LOCK_EX)
            wait_for(held.waits_for_lock, "the wait")
            held.crash()
            assert not waiting.done()
            with held.pause():
                fcntl.flock(other, fcntl.LOCK_UN)
            waiting.result()
        fcntl.flock(file, fcntl.LOCK_UN)
        fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)


@pytest.mark.full
def test_a_slow_request_is_not_blamed_for_the_deaths_of_workers(held: Held) -> None:
    cluster = held.cluster
    (cluster.mountpoint / "slow").write_bytes(b"x" * 100_002)
    with (cluster.mountpoint / "slow").open() as stored_file:
        os.fsync(stored_file.fileno())
    [block] = [path for path in cluster.objects() if path.name.endswith("_100002")]
    block.rename(aside := block.with_name("aside"))
    os.mkfifo(block)  # reading the object now blocks
    with ThreadPoolExecutor() as threads:
        fd = os.open(held.path / "slow", os.O_RDONLY | os.O_DIRECT)  # the kernel never retries a direct read by itself
        reading = threads.submit(os.read, fd, 4096)
        for kills_left in reversed(range(TRIES_MAX + 2)):
            wait_for(lambda: reading.done() or waits_in(children(held.holder)[0], "wait_for_partner", "fifo_open"), "the read")
            if not kills_left:
                aside.replace(block)
            held.crash()
        try:
            assert reading.result() == b"x" * 4096
        finally:
            os.close(fd)


@pytest.mark.full
def test_pages_cached_before_a_takeover_are_still_invalidated(home: Path) -> None:
    """This test needs its own cluster.

    In the shared one, the crashes in other tests can make the mounts' certificate lose the right to cache.
    """
    with Cluster(home) as cluster:
        cluster.start_mounted()
        with mounted(mount := Held(cluster, "held")):
            there = cluster.mountpoint / "mapped"
            there.write_bytes(b"old")
            with (mount.path / "mapped").open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapped:
                assert mapped[:] == b"old"
                mount.crash()
                assert mapped[:] == b"old"
                with there.open("r+b") as other:
                    other.write(b"new")
                assert os.pread(file.fileno(), 3, 0) == b"new"


@pytest.mark.full
def test_the_takeover_records_stay_small_during_large_writes(held: Held) -> None:
    block, largest = os.urandom(1 << 20), 0
    with (held.path / "large").open("wb", buffering=0) as file:
        for number in range(100):
            file.write(block)
            largest = max(largest, (held.state / "records").stat().st_blocks * 512)
            if number == 60:
                held.crash()
    assert largest < 48 << 20
    assert (held.cluster.mountpoint / "large").read_bytes() == 100 * block


@pytest.mark.full
def test_long_writes_continue_through_crashes_and_upgrades(cluster: Cluster) -> None:
    mount, data, stop = Held(cluster, "long"), os.urandom(1 << 20), threading.Event()

    def write(name: str) -> int:
        with (mount.path / name).open("wb", buffering=0) as file:
            while not stop.wait(0.01):
                file.write(data)
            return file.tell() // len(data)

    with mounted(mount), ThreadPoolExecutor() as pool:
        writers = {name: pool.submit(write, name) for name in ("long1", "long2")}
        try:
            for _ in range(2):
                mount.crash()
                mount.cluster.keelfs("client", "upgrade", mount.path)
        finally:
            stop.set()
    for name, writer in writers.items():
        with (mount.cluster.mountpoint / name).open("rb") as file:
            assert all(file.read(len(data)) == data for _ in range(writer.result()))
            assert not file.read()


@pytest.mark.full
def test_a_killed_worker_that_is_stuck_in_the_kernel_is_replaced(held: Held) -> None:
    """One of the worker's threads waits to drop a page. That page is locked by a read that only the next worker can answer."""
    cluster = held.cluster
    (cluster.mountpoint / "stuck").write_bytes(b"x" * 100_001)
    with (cluster.mountpoint / "stuck").open() as stored_file:
        os.fsync(stored_file.fileno())
    [block] = [path for path in cluster.objects() if path.name.endswith("_100001")]
    block.rename(aside := block.with_name("aside"))
    os.mkfifo(block)  # reading the object now blocks
    [worker], takeovers = children(held.holder), held.status.takeovers
    with ThreadPoolExecutor() as threads, (held.path / "stuck").open("rb") as file:
        reading = threads.submit(file.read)
        wait_for(lambda: waits_in(worker, "wait_for_partner", "fifo_open"), "the read")
        writing = threads.submit(append, cluster.mountpoint / "stuck")
        wait_for(lambda: waits_in(worker, "folio", "page"), "the drop")
        aside.replace(block)
        os.kill(worker, signal.SIGKILL)
        assert reading.result().startswith(b"x" * 100_000)
        writing.result()
    held.wait_until_serving(takeovers + 1)


def append(path: Path) -> None:
    with path.open("ab") as file:
        file.write(b"y")


def waits_in(pid: int, *functions: str) -> bool:
    for thread in os.listdir(f"/proc/{pid}/task"):
        with contextlib.suppress(OSError):
            channel = wait_channel(Path(f"/proc/{pid}/task/{thread}"))
            if any(function in channel for function in functions):
                return True
    return False


@pytest.mark.full
@pytest.mark.leases
def test_other_mounts_go_on_during_a_pause_longer_than_the_lease_period(held: Held) -> None:
    (held.path / "late").mkdir()
    (held.path / "late" / "mine").write_bytes(b"x" * 10_000)
    there = held.cluster.mountpoint / "late"
    with held.pause():
        assert (there / "mine").read_bytes() == b"x" * 10_000  # waits until the lease is revoked
        (there / "theirs").touch()
    assert (there / "mine").read_bytes() == b"x" * 10_000
    assert sorted(os.listdir(held.path / "late")) == ["mine", "theirs"]


def restart(cluster: Cluster, session_ttl: str) -> None:
    cluster.server.stop()
    cluster.server.arguments += ["--session-ttl", session_ttl]
    cluster.server.start()


@pytest.mark.leases
def test_a_pause_longer_than_the_session_ttl_loses_only_locks(home: Path) -> None:
    with Cluster(home, options=("--session-ttl", "120s")) as cluster:
        cluster.start()
        with mounted(mount := Held(cluster, "expired")):
            clean, dirty, locked, shared = (os.open(mount.path / name, os.O_CREAT | os.O_RDWR) for name in "abcd")
            os.fsync(clean)
            fcntl.flock(locked, fcntl.LOCK_EX)
            os.write(dirty, b"late")
            os.write(shared, b"mine")
            with mount.pause():
                restart(cluster, "1s")
                wait_for(lambda: "session expired" in cluster.log("n1"), "the session to expire")
                restart(cluster, "120s")
                with keelfs.Volume(cluster.url) as other:
                    other.write_bytes("d", b"theirs")
                    other.utime("d", (1, 1))  # so that no timestamp reveals that this is the newer write
            wait_for(lambda: [path.read_bytes() for path in mount.path.glob("d.set-aside-*")] == [b"miners"], "the copy")
            mount.crash()  # the next worker must know of the loss, too
            os.fsync(dirty)
            with pytest.raises(OSError, check=is_eio):
                os.write(locked, b"x")
            os.write(clean, b"kept")
            for fd in (clean, dirty, locked, shared):
                with contextlib.suppress(OSError):
                    os.close(fd)
            assert [(mount.path / name).read_bytes() for name in "abcd"] == [b"kept", b"late", b"", b"theirs"]
