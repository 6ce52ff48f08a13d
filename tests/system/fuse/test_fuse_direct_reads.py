"""`keelfs mount --direct-reads`: readers of large files bypass the page cache, and see what all others see."""

from __future__ import annotations

import ctypes
import mmap
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from keelfs.fuseclient.kernel.negotiation import linux_version
from tests.kit.real.cluster import Cluster

pytestmark = pytest.mark.skipif(linux_version(os.uname().release) < (6, 6), reason="needs Linux 6.6")
DATA = os.urandom(8192)


@pytest.fixture(scope="module")
def top(cluster: Cluster) -> Iterator[Path]:
    yield cluster.mount("direct", "--direct-reads", "8KiB")
    cluster.unmount("direct")


@pytest.fixture
def path(cluster: Cluster, here: Path, top: Path) -> Path:
    (here / "file").write_bytes(DATA)
    return top / here.relative_to(cluster.mountpoint) / "file"


def leaves_pages(path: Path, mode: str, contents: bytes) -> bool:
    """Whether reading the file puts its first page into the page cache."""
    with open(path, mode) as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY) as mapped:
        assert file.read() == contents
        state = ctypes.c_ubyte()
        assert not ctypes.CDLL(None).mincore(ctypes.byref(ctypes.c_char.from_buffer(mapped)), 1, ctypes.byref(state))
    return bool(state.value & 1)


@pytest.mark.parametrize(("size", "mode", "is_cached"), [(8192, "rb", False), (8191, "rb", True), (8192, "r+b", True)])
def test_only_readers_of_large_files_leave_no_pages(here: Path, path: Path, size: int, mode: str, is_cached: bool) -> None:
    os.truncate(here / "file", size)
    assert leaves_pages(path, mode, DATA[:size]) == is_cached


@pytest.mark.soak
def test_a_mount_of_a_snapshot_reads_directly_too(cluster: Cluster, here: Path) -> None:
    (here / "large").write_bytes(DATA)
    (here / "small").write_bytes(DATA[1:])
    cluster.keelfs("snapshot", "create", here, "v1")
    then = cluster.mount("then", "--direct-reads", "8KiB", url=f"{cluster.url}/{here.relative_to(cluster.mountpoint)}@v1")
    assert not leaves_pages(then / "large", "rb", DATA)
    assert leaves_pages(then / "small", "rb", DATA[1:])
    cluster.unmount("then")
    cluster.keelfs("snapshot", "delete", here, "v1")


def test_a_direct_reader_and_its_mapping_see_every_change(here: Path, path: Path) -> None:
    with open(path, "rb") as reader, open(path, "r+b", buffering=0) as writer:
        fd = reader.fileno()
        with mmap.mmap(fd, 0, access=mmap.ACCESS_READ) as seen, mmap.mmap(writer.fileno(), 0) as mapped:
            assert seen[:] == DATA
            writer.write(b"a")
            mapped[1:2] = b"b"
            assert os.pread(fd, 2, 0) == seen[:2] == b"ab"
        with open(path, "ab", buffering=0) as appender:
            appender.write(b"end")
            assert os.pread(fd, 100, len(DATA)) == b"end"
        os.truncate(here / "file", 2)
        assert os.pread(fd, 100, 0) == b"ab"


def test_a_program_runs(path: Path) -> None:
    subprocess.run([shutil.copy("/bin/true", path.parent)], check=True)
