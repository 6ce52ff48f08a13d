"""Programs never read bytes that the file does not have, however a write ends short or fails later.

The kernel copies a write into its cached pages before it asks the mount, and mappings show those pages.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import mmap
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.kit.real.cluster import Cluster, keelfs
from tests.kit.real.inode_flags import IMMUTABLE, set_flags

pytestmark = pytest.mark.full

OLD = b"a" * 6000


@contextlib.contextmanager
def cached(path: Path) -> Iterator[tuple[int, mmap.mmap]]:
    """A descriptor and a mapping of a stored file, all of whose pages are cached."""
    with open(path, "r+b", buffering=0) as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as mapped:
        assert mapped[:] == OLD
        yield file.fileno(), mapped


@pytest.fixture
def path(here: Path) -> Path:
    with open(here / "file", "wb", buffering=0) as file:
        file.write(OLD)
        os.fsync(file.fileno())
    return here / "file"


@pytest.mark.parametrize("offset", [0, 100, 5000])
def test_bytes_that_a_quota_refuses_do_not_stay_in_the_page_cache(path: Path, offset: int) -> None:
    keelfs("quota", "set", path.parent, "--bytes", "8KiB")
    with cached(path) as (fd, mapped):
        try:
            count = os.pwrite(fd, b"b" * 100_000, offset)
        except OSError as error:
            count = 0 if error.errno == errno.EDQUOT else -1
        assert 0 <= count < 100_000
        expected = OLD[:offset] + b"b" * count + OLD[offset + count :]
        assert mapped[:] == expected[: len(OLD)]
        assert os.pread(fd, 200_000, 0) == expected
    assert path.read_bytes() == expected


def test_a_write_to_a_hard_linked_file_is_cut_short_at_its_quota(path: Path) -> None:
    """`write` itself must report this, and not leave it to `close`."""
    (path.parent / "below").mkdir()
    os.link(path, path.parent / "below/file")
    keelfs("quota", "set", path.parent, "--bytes", "96KiB")
    with open(path, "r+b", buffering=0) as file:
        count = file.write(b"b" * 100_000)
    assert count == 96 << 10
    assert path.read_bytes() == b"b" * count + OLD[count:]


def test_a_refused_write_to_an_immutable_file_does_not_stay_in_the_page_cache(path: Path) -> None:
    with cached(path) as (fd, mapped):
        set_flags(path, IMMUTABLE)
        try:
            with pytest.raises(PermissionError):
                os.pwrite(fd, b"b" * 5000, 0)
            assert mapped[:] == os.pread(fd, 10_000, 0) == OLD
        finally:
            set_flags(path, 0)


@pytest.mark.parametrize("beside", ["nothing", "reader", "flock", "lockf"])
def test_a_write_whose_commit_is_refused_does_not_stay_in_the_page_cache(cluster: Cluster, path: Path, beside: str) -> None:
    """The write itself succeeds. The mount discards it at the writer's close, and the kernel must not keep it."""
    writer_path = cluster.mount("refused", "-o", "dirsync") / path.relative_to(cluster.mountpoint)
    assert writer_path.read_bytes() == OLD
    try:
        with open(writer_path, "rb", buffering=0) if beside == "reader" else contextlib.nullcontext() as reader:
            fd = os.open(writer_path, os.O_WRONLY)
            if beside in ("flock", "lockf"):
                getattr(fcntl, beside)(fd, fcntl.LOCK_EX)
            os.write(fd, b"b" * 9000)
            set_flags(path, IMMUTABLE)
            with pytest.raises(PermissionError):
                os.close(fd)
            assert writer_path.stat().st_size == len(OLD)
            assert writer_path.read_bytes() == OLD
            assert reader is None or reader.read() == OLD
    finally:
        set_flags(path, 0)
        cluster.unmount("refused")
