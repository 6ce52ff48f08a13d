"""File attributes on a real mount: statx, birth times, extreme timestamps, and the flags that the kernel drops."""

from __future__ import annotations

import ctypes
import json
import os
import struct
import time
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.kit.real.cluster import Cluster, keelfs
from tests.kit.real.inode_flags import IMMUTABLE, set_flags

pytestmark = pytest.mark.full

_SYS_STATX = 332
_AT_FDCWD = -100
_AT_SYMLINK_NOFOLLOW = 0x100
_AT_FORCE_SYNC = 0x2000
_AT_DONT_SYNC = 0x4000
BASIC, BTIME, EVERYTHING = 0x7FF, 0x800, 0xFFFF
ATTR_IMMUTABLE = 0x10


class Statx(NamedTuple):
    mask: int
    attributes: int
    attributes_mask: int
    btime_ns: int
    mtime_ns: int
    size: int
    mode: int
    rdev: tuple[int, int]


def statx(path: Path, mask: int = EVERYTHING, flags: int = 0) -> Statx:
    buffer = ctypes.create_string_buffer(256)
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.syscall(_SYS_STATX, _AT_FDCWD, os.fsencode(path), flags | _AT_SYMLINK_NOFOLLOW, mask, buffer):
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    raw = buffer.raw
    returned_mask, _, attributes = struct.unpack_from("<IIQ", raw)
    (mode,) = struct.unpack_from("<H", raw, 28)
    (size,) = struct.unpack_from("<Q", raw, 40)
    (attributes_mask,) = struct.unpack_from("<Q", raw, 56)
    birth, modification = (struct.unpack_from("<qI", raw, offset) for offset in (80, 112))
    major, minor = struct.unpack_from("<II", raw, 128)
    btime_ns, mtime_ns = (seconds * 10**9 + nanoseconds for seconds, nanoseconds in (birth, modification))
    return Statx(returned_mask, attributes, attributes_mask, btime_ns, mtime_ns, size, mode, (major, minor))


def test_statx_reports_a_birth_time_that_never_changes(here: Path) -> None:
    before = time.time_ns()
    file = here / "f"
    file.write_bytes(b"one")
    after = time.time_ns()
    first = statx(file)
    assert first.mask & BTIME
    assert before - 20_000_000 <= first.btime_ns <= after + 20_000_000
    file.write_bytes(b"more than one")
    os.utime(file, ns=(5, 5))
    file.chmod(0o600)
    file.rename(here / "g")
    again = statx(here / "g", flags=_AT_FORCE_SYNC)
    assert (again.btime_ns, again.size, again.mtime_ns) == (first.btime_ns, 13, 5)


@pytest.mark.parametrize("flags", [0, _AT_FORCE_SYNC, _AT_DONT_SYNC], ids=["as-stat", "force-sync", "dont-sync"])
def test_statx_reports_a_birth_time_for_every_file_type(here: Path, flags: int) -> None:
    (here / "dir").mkdir()
    (here / "file").touch()
    (here / "link").symlink_to("nowhere")
    os.mkfifo(here / "fifo")
    os.mknod(here / "null", 0o20666, os.makedev(1, 3))
    for name in ("dir", "file", "link", "fifo", "null"):
        path = here / name
        statx(path)  # fills the kernel's cache, because AT_STATX_DONT_SYNC returns only cached attributes
        extended = statx(path, flags=flags)
        basic = path.lstat()
        assert extended.mask & (BASIC | BTIME) == BASIC | BTIME, name
        assert (extended.mode, extended.size, extended.mtime_ns) == (basic.st_mode, basic.st_size, basic.st_mtime_ns), name
        assert extended.rdev == (os.major(basic.st_rdev), os.minor(basic.st_rdev)), name
        assert abs(extended.btime_ns - time.time_ns()) < 60 * 10**9, name


def test_the_statx_size_includes_uncommitted_writes(here: Path) -> None:
    with (here / "f").open("wb", buffering=0) as file:
        file.write(b"x" * 70_000)
        assert statx(here / "f", flags=_AT_FORCE_SYNC).size == 70_000


def test_the_kernel_drops_inode_flags_from_statx_replies(here: Path) -> None:
    """The mount's reply to STATX includes the flags (tests/unit/fuseclient/kernel/test_fuse_codec.py).

    Linux 7.3 uses only the basic attributes and btime from it. If this test fails, a newer kernel uses more, and
    docs/reference/filesystem.md needs an update.
    """
    file = here / "f"
    file.touch()
    set_flags(file, IMMUTABLE)
    try:
        status = statx(file, flags=_AT_FORCE_SYNC)
    finally:
        set_flags(file, 0)
    assert not status.attributes & ATTR_IMMUTABLE
    assert not status.attributes_mask & ATTR_IMMUTABLE


FAR_TIMES = [2**62 * 10**9 + 123456789, -(2**62) * 10**9 - 1, (2**63 - 1) * 10**9, -(2**63) * 10**9, 2**63, -(2**63) - 1]


@pytest.mark.parametrize("far_ns", FAR_TIMES)
def test_timestamps_in_the_full_range_of_64_bit_seconds_are_preserved(cluster: Cluster, here: Path, far_ns: int) -> None:
    """The time is set by path, and through a descriptor with uncommitted writes, as cp -p does.

    Another mount and `keelfs file info` must show it.
    """
    file, directory, link, written = (here / name for name in ("f", "d", "l", "written"))
    file.touch()
    directory.mkdir()
    link.symlink_to("nowhere")
    for path in (file, directory, link):
        os.utime(path, ns=(far_ns, 5), follow_symlinks=False)
        os.utime(path, ns=(far_ns, far_ns), follow_symlinks=False)
    with open(written, "wb") as writer:
        writer.write(b"contents")
        writer.flush()
        os.utime(writer.fileno(), ns=(far_ns, far_ns))
    second = cluster.mount("second")
    try:
        for path in (file, directory, link, written):
            for mounted_path in (path, second / path.relative_to(cluster.mountpoint)):
                status = mounted_path.lstat()
                assert (status.st_atime_ns, status.st_mtime_ns) == (far_ns, far_ns), mounted_path
    finally:
        cluster.unmount("second")
    assert json.loads(keelfs("file", "info", "--json", file).stdout)["mtime_ns"] == far_ns
    assert keelfs("file", "info", file).returncode == 0
    written.write_bytes(b"again")
    assert abs(written.stat().st_mtime - time.time()) < 3600
