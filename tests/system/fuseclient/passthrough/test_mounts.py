"""Programs that read through passthrough see every change, wherever it is made, and no open fails."""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import mmap
import os
import random
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from keelfs.admin.mounting import unmounting
from keelfs.client.warmup.requests import CacheAction, name_of
from tests.kit.real.backed import MIB, SIZE, contents, copies_of, is_backed, open_backed, read_bytes
from tests.kit.real.file_calls import KEEP_SIZE, PUNCH_HOLE, fallocate
from tests.kit.real.held_mounts import Mortal, mounted
from tests.kit.real.inode_flags import APPEND, IMMUTABLE, get_flags, set_flags
from tests.kit.syscalls import copy_file_range
from tests.kit.waiting import DEADLINE_S, wait_for, waits_for_fuse
from tests.system.fuseclient.passthrough.conftest import Model

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_void_p
_libc.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long)
_libc.munmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t)


@contextlib.contextmanager
def only_mapped(fd: int, protection: int) -> Iterator[memoryview]:
    """Map a file and close its descriptor. This calls libc, because Python's mmap would keep a duplicate open."""
    address = _libc.mmap(None, SIZE, protection, mmap.MAP_SHARED, fd, 0)
    os.close(fd)
    try:
        yield memoryview((ctypes.c_char * SIZE).from_address(address)).cast("B")
    finally:
        _libc.munmap(address, SIZE)


def with_descriptor(flags: int, call: Callable[[int], object]) -> Callable[[Path], None]:
    def change(path: Path) -> None:
        fd = os.open(path, flags)
        try:
            call(fd)
        finally:
            os.close(fd)

    return change


NEW = random.Random(1).randbytes(2 * MIB)
CHANGES: dict[str, Callable[[Path], object]] = {
    "overwrite": with_descriptor(os.O_WRONLY, lambda fd: os.pwrite(fd, NEW, 3 * MIB + 7)),
    "inline": with_descriptor(os.O_RDWR, lambda fd: os.pwrite(fd, b"small", 9)),
    "append": with_descriptor(os.O_WRONLY | os.O_APPEND, lambda fd: os.write(fd, NEW[:70_000])),
    "punch": with_descriptor(os.O_WRONLY, lambda fd: fallocate(fd, PUNCH_HOLE | KEEP_SIZE, 1000, MIB)),
    "copy": with_descriptor(os.O_RDWR, lambda fd: copy_file_range(fd, fd, MIB, 4 * MIB, 50)),
    "shorten": lambda path: os.truncate(path, 2 * MIB + 1),
    "lengthen": lambda path: os.truncate(path, 3 * MIB),
    "sparse": with_descriptor(os.O_WRONLY, lambda fd: os.pwrite(fd, b"far", 9 * MIB)),
    "synchronous": with_descriptor(os.O_WRONLY | os.O_SYNC, lambda fd: os.pwrite(fd, NEW[:9000], 77)),
    "rewrite": lambda path: path.write_bytes(NEW),
}


def test_reads_of_a_file_with_a_passthrough_copy_bypass_the_mount(model: Model):
    fd = model.backed()
    before = read_bytes(model.mount.path)
    assert contents(fd) == model.here.read_bytes() == model.data
    with mmap.mmap(fd, 0, access=mmap.ACCESS_READ) as mapping:
        assert mapping[:] == model.data
    assert read_bytes(model.mount.path) == before
    assert os.pread(model.open(os.O_RDONLY | os.O_DIRECT), 11, 3) == model.data[3:14]


@pytest.mark.full
def test_safetensors_load_and_programs_run_through_passthrough(cluster, fast):
    tensors = {"weight": np.arange(2 * MIB, dtype=np.float32)}
    save_file(tensors, cluster.mountpoint / "model.safetensors")
    (cluster.mountpoint / "echo").write_bytes(Path("/bin/echo").read_bytes() + bytes(SIZE))
    (cluster.mountpoint / "echo").chmod(0o755)
    for name in ("model.safetensors", "echo"):
        os.close(open_backed(fast.path, fast.path / name))
    before = read_bytes(fast.path)
    assert (load_file(fast.path / "model.safetensors")["weight"] == tensors["weight"]).all()
    assert subprocess.run([fast.path / "echo", "hello"], capture_output=True, check=True).stdout == b"hello\n"
    assert read_bytes(fast.path) == before


@pytest.mark.full
@pytest.mark.parametrize("where", ["here", "there"])
def test_a_passthrough_descriptor_shows_each_change_as_soon_as_it_returns(model: Model, home, where):
    fd, expected = model.backed(), home / "expected"
    expected.write_bytes(model.data)
    for name, change in CHANGES.items():
        change(expected)
        change(getattr(model, where))
        assert contents(fd) == expected.read_bytes(), name
        assert os.fstat(fd).st_size == expected.stat().st_size, name
        assert model.here.read_bytes() == model.there.read_bytes() == expected.read_bytes(), name
    assert is_backed(model.mount.path, fd)


def test_an_uncommitted_write_is_visible_and_survives_a_remote_change(model: Model):
    fd, writer = model.backed(), model.open(os.O_RDWR)
    os.pwrite(writer, b"here", 10)
    assert os.pread(fd, 4, 10) == os.pread(writer, 4, 10) == b"here"
    with_descriptor(os.O_WRONLY, lambda other: os.pwrite(other, b"there", 14))(model.there)
    assert os.pread(fd, 9, 10) == b"herethere"
    os.fsync(writer)
    assert model.there.read_bytes() == model.data[:10] + b"herethere" + model.data[19:]


@pytest.mark.full
@pytest.mark.parametrize("where", ["here", "there"])
def test_a_mapping_follows_changes_after_its_descriptor_is_closed(model: Model, where):
    with only_mapped(open_backed(model.mount.path, model.here), mmap.PROT_READ) as mapping:
        CHANGES["overwrite"](getattr(model, where))
        assert mapping[3 * MIB + 7 : 5 * MIB + 7] == NEW


@pytest.mark.parametrize("where", ["here", "there"])
def test_the_passthrough_copy_of_a_closed_file_survives_attribute_changes_but_not_writes(model: Model, where):
    os.close(open_backed(model.mount.path, model.here))
    path = getattr(model, where)
    path.chmod(0o600)
    os.utime(path, (1, 1))
    with model.here.open("rb") as file:
        assert is_backed(model.mount.path, file.fileno())
    CHANGES["inline"](path)
    assert model.here.read_bytes() == model.data[:9] + b"small" + model.data[14:]


def test_a_file_that_is_open_without_passthrough_can_be_opened_again(model: Model):
    os.getxattr(model.here, name_of(CacheAction.FINISH, 0))  # makes the copy without a handle whose RELEASE could come late
    assert str(model.here.stat().st_ino) in copies_of(model.mount.path)
    writer = model.open(os.O_RDWR)
    reader = model.open(os.O_RDONLY)
    assert not is_backed(model.mount.path, reader)
    os.pwrite(writer, b"new", 0)
    assert os.pread(reader, 3, 0) == b"new"


def test_a_removed_file_stays_readable_and_then_frees_its_copy(model: Model):
    fd = open_backed(model.mount.path, model.here)
    name = str(os.fstat(fd).st_ino)
    model.here.unlink()
    assert (contents(fd), name in copies_of(model.mount.path)) == (model.data, True)
    os.close(fd)
    wait_for(lambda: name not in copies_of(model.mount.path), "the copy to be removed")


@pytest.mark.full
@pytest.mark.parametrize("is_open", [False, True])
def test_a_copy_that_another_program_has_damaged_is_not_used(model: Model, is_open):
    fd = open_backed(model.mount.path, model.here)
    if is_open:
        model.cleanup.callback(os.close, fd)
    else:
        os.close(fd)
    [copy] = Path(f"{model.mount.path}.cache").glob(f"copies/*/{model.here.stat().st_ino}")
    with_descriptor(os.O_WRONLY, lambda other: os.pwrite(other, b"damage", MIB))(copy)
    assert model.here.read_bytes() == model.there.read_bytes() == model.data


def test_while_a_copy_cannot_be_written_new_descriptors_read_through_the_mount(model: Model):
    fd = model.backed()
    [copy] = Path(f"{model.mount.path}.cache").glob(f"copies/*/{os.fstat(fd).st_ino}")
    flags = get_flags(copy)
    set_flags(copy, flags | IMMUTABLE)
    try:
        CHANGES["inline"](model.there)
        assert model.here.read_bytes()[9:14] == b"small"
    finally:
        set_flags(copy, flags)
    wait_for(lambda: os.pread(fd, 5, 9) == b"small", "the copy to catch up")


def test_writes_through_a_mapping_are_stored_by_fsync_and_by_unlocking(model: Model):
    fd, writer = model.backed(), model.open(os.O_RDWR)
    with mmap.mmap(writer, 0) as mapping:
        mapping[5:10] = b"first"
        os.pwrite(writer, b"write", 10)
        assert os.pread(fd, 10, 5) == os.pread(writer, 10, 5) == b"firstwrite"
        os.fsync(writer)
        assert model.there.read_bytes() == model.data[:5] + b"firstwrite" + model.data[15:]
        fcntl.flock(writer, fcntl.LOCK_EX)
        mapping[5:10] = b"again"
        with_descriptor(os.O_WRONLY, lambda other: os.pwrite(other, b"there", MIB))(model.there)
        fcntl.flock(writer, fcntl.LOCK_UN)
        assert mapping[:] == model.there.read_bytes()
        assert (mapping[5:10], mapping[MIB : MIB + 5]) == (b"again", b"there")


def test_no_mapping_can_overwrite_an_append_only_file(model: Model):
    set_flags(model.here, APPEND)
    model.cleanup.callback(set_flags, model.here, 0)
    fd = model.backed()
    with pytest.raises(PermissionError):
        model.open(os.O_RDWR | os.O_APPEND)
    os.write(model.open(os.O_WRONLY | os.O_APPEND), b"more")
    assert os.pread(fd, 10, SIZE) == b"more"


@pytest.mark.full
def test_writes_through_a_mapping_without_a_descriptor_are_stored_after_a_takeover(model: Model):
    fd = open_backed(model.mount.path, model.here)
    with only_mapped(os.open(model.here, os.O_RDWR), mmap.PROT_READ | mmap.PROT_WRITE) as mapping:
        os.close(fd)
        with model.mount.pause():
            mapping[-5:] = b"final"
        assert model.here.read_bytes()[-5:] == b"final"
    wait_for(lambda: model.there.read_bytes() == model.data[:-5] + b"final", "the data to be stored", every_s=0.1)


def test_a_takeover_preserves_which_open_files_use_passthrough(model: Model, cluster):
    other = model.here.with_suffix(".other")
    (cluster.mountpoint / other.name).write_bytes(model.data)
    fd, writer = model.backed(), model.open(os.O_WRONLY)
    with other.open("rb") as cached:
        cached.read()
        os.close(os.open(other, os.O_RDONLY))  # its release starts the copy
        wait_for(lambda: str(other.stat().st_ino) in copies_of(model.mount.path), "a copy")
        os.pwrite(writer, b"before", 0)
        with model.mount.pause():
            assert os.pread(fd, 6, 0) == b"before"
        os.pwrite(writer, b"after", 6)
        CHANGES["overwrite"](model.there)
        expected = b"beforeafter" + model.data[11 : 3 * MIB + 7] + NEW + model.data[5 * MIB + 7 :]
        assert contents(fd) == model.here.read_bytes() == expected
        assert other.read_bytes() == model.data
    os.close(open_backed(model.mount.path, other))


def test_warm_up_evicts_idle_copies_but_never_a_copy_in_use(cluster):
    names = [f"shard-{number}" for number in range(3)]
    for name in names:
        (cluster.mountpoint / name).write_bytes(bytes(SIZE))
    small = cluster.mount("small", "--passthrough", "11MiB")
    first, second, third = (small / name for name in names)

    def copied() -> set[Path]:
        return {path for path in (first, second, third) if str(path.stat().st_ino) in copies_of(small)}

    assert "1 of 1 large file copied" in cluster.keelfs("warmup", first).stdout
    with first.open("rb") as file:
        assert is_backed(small, file.fileno())
        for path in (second, third):
            os.getxattr(path, name_of(CacheAction.FINISH, 0))
        assert copied() == {first, third}
        cluster.keelfs("warmup", "--evict", first, third)
        assert copied() == {first}
        assert "2 of 3 large files copied" in cluster.keelfs("warmup", first, second, third).stdout
    cluster.unmount("small")
    assert copies_of(small) == set()


@pytest.mark.full
def test_an_open_backing_file_stops_growing_at_the_size_limit_but_is_still_updated(cluster):
    for name in ("log", "idle"):
        (cluster.mountpoint / name).write_bytes(bytes(SIZE))
    tight, there = cluster.mount("tight", "--passthrough", "11MiB"), cluster.mountpoint / "log"
    for name in ("log", "idle"):
        os.getxattr(tight / name, name_of(CacheAction.FINISH, 0))
    [copy] = Path(f"{tight}.cache").glob(f"copies/*/{there.stat().st_ino}")
    assert len(copies_of(tight)) == 2
    with (tight / "log").open("rb", buffering=0) as reader, (tight / "log").open("r+b", buffering=0) as writer:
        os.truncate(there, 8 * MIB)
        assert (os.fstat(reader.fileno()).st_size, copy.stat().st_size, copies_of(tight)) == (
            8 * MIB,
            8 * MIB,
            {copy.name, f"{copy.name}.digests"},
        )
        with mmap.mmap(writer.fileno(), 0) as mapping:
            with_descriptor(os.O_WRONLY, lambda fd: os.pwrite(fd, NEW * 3, 7 * MIB))(there)
            os.pwrite(writer.fileno(), b"own", 20 * MIB)
            mapping[:6] = b"mapped"
            os.fsync(writer.fileno())
        expected = b"mapped".ljust(7 * MIB, b"\0") + NEW * 3 + bytes(7 * MIB) + b"own"
        assert (tight / "log").read_bytes() == there.read_bytes() == expected
        assert contents(reader.fileno()) == copy.read_bytes() == expected[: 8 * MIB]
        assert "raise --passthrough" in cluster.log("tight")
        os.truncate(there, 10 * MIB)
        wait_for(lambda: contents(reader.fileno()) == expected[: 10 * MIB], "the copy to catch up")
    cluster.unmount("tight")


@pytest.mark.full
def test_an_encrypted_volume_gets_no_passthrough_copies(cluster, home):
    url, key = cluster.url_of("secret"), home / "key"
    cluster.keelfs("volume", "key", "create", key)
    cluster.keelfs("format", url, "--store", cluster.store, "--key-file", key)
    (cluster.mount("writer", "--key-file", key, url=url) / "model").write_bytes(bytes(SIZE))
    cluster.unmount("writer")  # a file that is being written would get no copy on any volume
    secret = cluster.mount("secret", "--passthrough", "1G", "--key-file", key, url=url)
    os.getxattr(secret / "model", name_of(CacheAction.FINISH, 0))
    warmup = cluster.keelfs("warmup", secret / "model")
    assert "0 of 1 large file copied" in warmup.stdout
    assert "encrypted" in warmup.stdout + warmup.stderr
    assert copies_of(secret) == set()
    cluster.unmount("secret")


def test_passthrough_works_below_an_overlayfs(model: Model, home):
    os.close(open_backed(model.mount.path, model.here))
    for name in ("empty", "merged"):
        (home / name).mkdir()
    subprocess.run(
        ["mount", "-t", "overlay", "x", "-o", f"lowerdir={model.mount.path}:{home}/empty", home / "merged"], check=True
    )
    model.cleanup.callback(subprocess.run, ["umount", home / "merged"], check=True)
    before = read_bytes(model.mount.path)
    assert (home / "merged" / model.here.name).read_bytes() == model.data
    assert read_bytes(model.mount.path) == before


def test_a_cache_on_overlayfs_disables_passthrough_but_reads_still_work(cluster, model: Model, home):
    for name in ("lower", "upper", "work", "cache"):
        (home / name).mkdir()
    layers = f"lowerdir={home}/lower,upperdir={home}/upper,workdir={home}/work"
    subprocess.run(["mount", "-t", "overlay", "x", "-o", layers, home / "cache"], check=True)
    model.cleanup.callback(subprocess.run, ["umount", home / "cache"], check=True)
    path = cluster.mount("stacked", "--passthrough", "1G", "--cache-dir", home / "cache") / model.here.name
    assert path.read_bytes() == model.data
    wait_for(lambda: "choose a directory on a disk" in cluster.log("stacked"), "the warning")
    assert path.read_bytes() == model.data
    cluster.unmount("stacked")
    assert list((home / "cache" / "copies").iterdir()) == []


@pytest.mark.full
def test_a_cache_disk_that_hangs_does_not_stop_the_mount(cluster, model: Model):
    """Regression: the copy was created on the event loop. In this test, another mount acts as the disk."""
    disk = cluster.mount("disk", "--attr-cache", "0", "--entry-cache", "0")
    (disk / "disk").mkdir()
    top = cluster.mount("stuck", "--passthrough", "1G", "--cache-size", "0", "--cache-dir", disk / "disk")
    wait_for(lambda: list(disk.glob("disk/copies/*")), "the directory of the copies")
    with ThreadPoolExecutor(1) as thread:
        cluster.mounts["disk"].send_signal(signal.SIGSTOP)
        try:
            assert thread.submit((top / model.here.name).read_bytes).result(DEADLINE_S) == model.data
            wait_for(lambda: waits_for_fuse(cluster.mounts["stuck"].pid), "a call to the disk")
            thread.submit((top / "made-meanwhile").mkdir).result(DEADLINE_S)
        finally:
            cluster.mounts["disk"].send_signal(signal.SIGCONT)
    cluster.unmount("stuck")
    cluster.unmount("disk")


@pytest.mark.full
def test_readers_that_race_with_writers_on_both_mounts_see_no_stale_data(model: Model):
    """Each writer increments a counter at its own offset. A read must not show less than the last write that has returned."""
    stop, last_written = threading.Event(), {model.here: 0, model.there: 0}
    offsets = {model.here: 100, model.there: 4 * MIB}
    model.there.write_bytes(bytes(SIZE))

    def write(path: Path) -> None:
        rng = random.Random(offsets[path])
        for count in range(1, 120):
            number = count.to_bytes(2, "little")
            with_descriptor(rng.choice((os.O_WRONLY, os.O_RDWR)), lambda fd: os.pwrite(fd, number, offsets[path]))(path)  # noqa: B023
            last_written[path] = count
            stop.wait(rng.choice((0, 0, 0, 0.2)))

    def read(seed: int) -> int:
        rng, backed_opens = random.Random(seed), 0
        while not stop.wait(rng.choice((0, 0.05, 0.1))):
            with model.here.open("rb", buffering=0) as file:
                backed_opens += not seed and is_backed(model.mount.path, file.fileno())
                for _ in range(rng.choice((1, 5))):
                    minimum, data = dict(last_written), contents(file.fileno())
                    assert all(
                        int.from_bytes(data[offset : offset + 2], "little") >= minimum[path] for path, offset in offsets.items()
                    )
        return backed_opens

    with ThreadPoolExecutor(4) as threads:
        readers = [threads.submit(read, seed) for seed in range(2)]
        try:
            list(threads.map(write, offsets))
        finally:
            stop.set()
        assert sum(reader.result() for reader in readers)


@pytest.mark.full
def test_a_change_during_a_takeover_reaches_open_descriptors(model: Model):
    fd = model.backed()
    with model.mount.pause():
        CHANGES["rewrite"](model.there)
    assert (os.fstat(fd).st_size, model.here.read_bytes(), contents(fd)) == (len(NEW), NEW, NEW)


@pytest.mark.full
def test_passthrough_survives_a_worker_crash_at_each_step_of_opens_and_writes(cluster, model: Model):
    mortal = Mortal(cluster, "mortal")
    path = mortal.path / model.here.name
    with mounted(mortal, "--passthrough", "1G"), open(open_backed(mortal.path, path), "rb") as reader:
        expected = bytearray(model.data)
        for steps in range(1, 1000):
            mortal.die_after(steps)
            with path.open("r+b", buffering=0) as writer, mmap.mmap(writer.fileno(), 0) as mapping:
                expected[steps : steps + 2] = mapping[steps : steps + 2] = os.urandom(2)
                os.pwrite(writer.fileno(), number := os.urandom(2), MIB + steps)
                expected[MIB + steps : MIB + steps + 2] = number
                assert contents(reader.fileno()) == expected, steps
            assert path.read_bytes() == model.there.read_bytes() == expected, steps
            if not mortal.cancel_deaths():
                break
        assert steps > 20


@pytest.mark.full
def test_umount_reports_everything_stored_only_after_mapped_writes_are_stored(model: Model):
    model.backed()
    with only_mapped(os.open(model.here, os.O_RDWR), mmap.PROT_READ | mmap.PROT_WRITE) as mapping:
        mapping[:6] = b"mapped"
        assert list(unmounting._statuses(model.mount.path))[-1].stored  # noqa: SLF001
        assert model.there.read_bytes()[:6] == b"mapped"
