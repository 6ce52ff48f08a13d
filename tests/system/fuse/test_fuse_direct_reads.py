"""Readers that bypass the page cache, with O_DIRECT or `keelfs mount --direct-reads`, see what all others see."""

from __future__ import annotations

import ctypes
import fcntl
import mmap
import os
import shutil
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.kit.real.cluster import Cluster

pytestmark = pytest.mark.full

needs_direct_mmap = pytest.mark.needs("fuse-direct-mmap")
#: io_setup, io_submit, io_getevents and io_destroy.
AIO_CALLS = {"x86_64": (206, 209, 208, 207), "aarch64": (0, 2, 4, 1)}
DATA = os.urandom(8192)


@pytest.fixture(scope="module")
def second(cluster: Cluster) -> Iterator[Path]:
    yield cluster.mount("direct")
    cluster.unmount("direct")


@pytest.fixture
def path(cluster: Cluster, here: Path, second: Path) -> Path:
    (here / "file").write_bytes(DATA)
    return second / here.relative_to(cluster.mountpoint) / "file"


def open_direct(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_DIRECT)


def read_asynchronously(fd: int, size: int, offset: int) -> bytes:
    setup, submit, get_events, destroy = AIO_CALLS[os.uname().machine]
    syscall, context, count = ctypes.CDLL(None).syscall, ctypes.c_ulong(), ctypes.c_long(1)
    data, event = ctypes.create_string_buffer(size), (ctypes.c_int64 * 4)()
    request = ctypes.c_char_p(struct.pack("=20xIQQq16x", fd, ctypes.addressof(data), size, offset))
    assert syscall(setup, count, ctypes.byref(context)) == 0
    assert (
        syscall(submit, context, count, ctypes.byref(request)) == syscall(get_events, context, count, count, event, None) == 1
    )
    syscall(destroy, context)
    assert event[2] >= 0
    return data.raw[: event[2]]


def fills_page_cache(path: Path, contents: bytes) -> bool:
    """Whether reading the file puts its first page into the page cache."""
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY) as mapped:
        assert file.read() == contents
        state = ctypes.c_ubyte()
        assert not ctypes.CDLL(None).mincore(ctypes.byref(ctypes.c_char.from_buffer(mapped)), 1, ctypes.byref(state))
    return bool(state.value & 1)


def test_an_asynchronous_direct_read_sees_what_another_mount_has_appended(here: Path, path: Path) -> None:
    with open(path, "rb", opener=open_direct) as reader:
        with open(here / "file", "ab") as appender:
            appender.write(b"end")
        assert read_asynchronously(reader.fileno(), 4096, len(DATA)) == b"end"
        os.truncate(here / "file", 2)
        assert read_asynchronously(reader.fileno(), 4096, 0) == DATA[:2]


@needs_direct_mmap
def test_the_direct_reads_option_is_refused_except_for_snapshot_mounts(cluster: Cluster, tmp_path: Path) -> None:
    refused = cluster.keelfs("mount", cluster.url, tmp_path, "--direct-reads", "8KiB", check=False)
    assert refused.returncode == 2
    assert "only on a mount of a snapshot" in refused.stderr


@needs_direct_mmap
def test_a_mount_of_a_snapshot_reads_only_large_files_directly(cluster: Cluster, here: Path) -> None:
    (here / "large").write_bytes(DATA)
    (here / "small").write_bytes(DATA[1:])
    shutil.copy("/bin/true", here)
    cluster.keelfs("snapshot", "create", here, "v1")
    snapshot = cluster.mount("then", "--direct-reads", "8KiB", url=f"{cluster.url}/{here.relative_to(cluster.mountpoint)}@v1")
    assert not fills_page_cache(snapshot / "large", DATA)
    assert fills_page_cache(snapshot / "small", DATA[1:])
    subprocess.run([snapshot / "true"], check=True)
    cluster.unmount("then")
    cluster.keelfs("snapshot", "delete", here, "v1")


def test_a_direct_reader_and_its_mapping_see_every_change(here: Path, path: Path) -> None:
    with open(path, "rb", opener=open_direct) as reader, open(path, "r+b", buffering=0) as writer:
        fd = reader.fileno()
        with mmap.mmap(fd, 0, access=mmap.ACCESS_READ) as view, mmap.mmap(writer.fileno(), 0) as mapped:
            assert view[:] == DATA
            writer.write(b"a")
            mapped[1:2] = b"b"
            assert os.pread(fd, 2, 0) == view[:2] == b"ab"
        with open(path, "ab", buffering=0) as appender:
            appender.write(b"end")
            assert os.pread(fd, 100, len(DATA)) == b"end"
        os.truncate(here / "file", 2)
        assert os.pread(fd, 100, 0) == b"ab"


def test_a_short_direct_write_keeps_what_another_mount_has_appended(cluster: Cluster, here: Path, path: Path) -> None:
    cluster.keelfs("quota", "set", here, "--bytes", "64KiB")
    with open(os.open(path, os.O_WRONLY | os.O_DIRECT), "wb", buffering=0) as writer:  # only such a write can be short
        with open(here / "file", "ab") as appender:
            appender.write(DATA)
        count = os.pwrite(writer.fileno(), bytes(1 << 20), 2 * len(DATA))
    assert (here / "file").stat().st_size == 2 * len(DATA) + count
    assert 0 < count < 1 << 20


def test_a_failed_direct_write_does_not_truncate_but_ftruncate_still_does(cluster: Cluster, here: Path, path: Path) -> None:
    cluster.keelfs("quota", "set", here, "--bytes", "64KiB")
    with open(path, "r+b", buffering=0) as writer, open(path, "ab", buffering=0) as log:
        fcntl.fcntl(writer, fcntl.F_SETFL, os.O_DIRECT)  # the kernel now treats its writes like those of AIO
        with open(here / "file", "ab") as appender:
            appender.write(DATA)
        for offset in (2 * len(DATA), 1 << 20):  # a part of the first write would fit
            with pytest.raises(OSError, match="quota"):
                os.pwrite(writer.fileno(), bytes(128 << 10), offset)
            assert (here / "file").read_bytes().startswith(2 * DATA)
        assert log.write(bytes(128 << 10)) < 64 << 10
        with pytest.raises(OSError, match="quota"):
            log.write(DATA)
        os.ftruncate(log.fileno(), 2)
    assert (here / "file").read_bytes() == DATA[:2]


def test_a_direct_write_that_fails_inside_the_kernel_truncates_nothing(here: Path, path: Path) -> None:
    """The driver never sees the failure, as after a takeover. Here the buffer is invalid, so the kernel sends no WRITE."""
    with open(path, "r+b", buffering=0) as writer, mmap.mmap(-1, 4096, prot=0) as unreadable:
        fcntl.fcntl(writer, fcntl.F_SETFL, os.O_DIRECT)
        with open(here / "file", "ab") as appender:
            appender.write(DATA)
        for _ in range(2):
            with pytest.raises(OSError, match="Bad address"):
                os.pwrite(writer.fileno(), unreadable, 1 << 20)
    assert (here / "file").read_bytes() == 2 * DATA
