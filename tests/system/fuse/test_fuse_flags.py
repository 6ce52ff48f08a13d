"""The inode flags immutable, append-only and nodump: each call that they forbid is compared with a local file system.

Each row of the tables is a call that root makes on a flagged file or directory, and both file systems must give the same
result. Some rows must also fail locally, as the man page specifies, which shows that they really exercise the flag.
"""

from __future__ import annotations

import errno
import fcntl
import os
import struct
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.kit.real.cluster import Cluster
from tests.kit.real.inode_flags import (
    APPEND,
    FSGETXATTR,
    FSSETXATTR,
    IMMUTABLE,
    NODUMP,
    SETFLAGS,
    SYNC,
    TESTED_FLAGS,
    get_flags,
    set_flags,
)
from tests.kit.real.users import User, refusal_to
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full


class Subject:
    """A directory of its own with the file `f`, the directory `d` with entries in it, and one more file."""

    def __init__(self, base: Path) -> None:
        base.mkdir()
        self.base, self.f, self.d, self.other = base, base / "f", base / "d", base / "other"
        self.f.write_bytes(b"contents")
        self.other.write_bytes(b"other")
        self.d.mkdir()
        (self.d / "old").write_bytes(b"old")
        (self.d / "sub").mkdir()
        os.setxattr(self.f, "user.there", b"1")

    def close(self) -> None:
        for path in (self.f, self.d):
            if path.exists():
                set_flags(path, 0)
        subprocess.run(["rm", "-rf", self.base], check=True)


def opening(flags: int) -> Callable[[Subject], object]:
    return lambda s: os.close(os.open(s.f, flags))


def appending(s: Subject) -> bytes:
    fd = os.open(s.f, os.O_WRONLY | os.O_APPEND)
    os.write(fd, b" more")
    os.close(fd)
    return s.f.read_bytes()


def overwriting_appended(s: Subject) -> bytes:
    """Seek to the start of a descriptor with O_APPEND and write. The data must still go to the end."""
    fd = os.open(s.f, os.O_WRONLY | os.O_APPEND)
    os.lseek(fd, 0, os.SEEK_SET)
    os.write(fd, b"XX")
    os.close(fd)
    return s.f.read_bytes()


def truncating_appender(s: Subject) -> None:
    fd = os.open(s.f, os.O_WRONLY | os.O_APPEND)
    try:
        os.ftruncate(fd, 2)
    finally:
        os.close(fd)


def setting_times(spec: tuple[int, int] | None) -> Callable[[Subject], object]:
    return lambda s: os.utime(s.f, ns=spec) if spec else os.utime(s.f)


FILE_CALLS: dict[str, Callable[[Subject], object]] = {
    "open-read": opening(os.O_RDONLY),
    "open-write": opening(os.O_WRONLY),
    "open-both": opening(os.O_RDWR),
    "open-append": opening(os.O_WRONLY | os.O_APPEND),
    "open-both-append": opening(os.O_RDWR | os.O_APPEND),
    "open-trunc": opening(os.O_WRONLY | os.O_TRUNC),
    "open-append-trunc": opening(os.O_WRONLY | os.O_APPEND | os.O_TRUNC),
    "open-read-trunc": opening(os.O_RDONLY | os.O_TRUNC),
    "open-creat": opening(os.O_WRONLY | os.O_CREAT),
    "open-creat-read": opening(os.O_RDONLY | os.O_CREAT),
    "append": appending,
    "append-at-start": overwriting_appended,
    "ftruncate": truncating_appender,
    "truncate": lambda s: os.truncate(s.f, 2),
    "extend": lambda s: os.truncate(s.f, 200),
    "chmod": lambda s: s.f.chmod(0o600),
    "chown": lambda s: os.chown(s.f, 12, 34),
    "chown-nothing": lambda s: os.chown(s.f, -1, -1),
    "touch": setting_times(None),
    "utimens": setting_times((1, 2)),
    "setxattr": lambda s: os.setxattr(s.f, "user.new", b"1"),
    "setxattr-trusted": lambda s: os.setxattr(s.f, "trusted.new", b"1"),
    "removexattr": lambda s: os.removexattr(s.f, "user.there"),
    "getxattr": lambda s: os.getxattr(s.f, "user.there"),
    "link": lambda s: os.link(s.f, s.base / "linked"),
    "link-away": lambda s: os.link(s.f, s.d / "linked"),
    "unlink": lambda s: s.f.unlink(),
    "rename": lambda s: s.f.rename(s.base / "g"),
    "rename-away": lambda s: s.f.rename(s.d / "g"),
    "rename-onto": lambda s: s.other.rename(s.f),
    "read": lambda s: s.f.read_bytes(),
    "stat": lambda s: s.f.stat().st_size,
    "access": lambda s: [os.access(s.f, mode) for mode in (os.R_OK, os.X_OK)],
}
DIRECTORY_CALLS: dict[str, Callable[[Subject], object]] = {
    "create": lambda s: (s.d / "new").write_bytes(b"x"),
    "create-there": lambda s: os.close(os.open(s.d / "old", os.O_CREAT | os.O_WRONLY)),
    "create-there-excl": lambda s: os.close(os.open(s.d / "old", os.O_CREAT | os.O_EXCL | os.O_WRONLY)),
    "mkdir": lambda s: (s.d / "new").mkdir(),
    "mkdir-there": lambda s: (s.d / "sub").mkdir(),
    "symlink": lambda s: (s.d / "new").symlink_to("x"),
    "mkfifo": lambda s: os.mkfifo(s.d / "new"),
    "link-in": lambda s: os.link(s.other, s.d / "new"),
    "rename-in": lambda s: s.other.rename(s.d / "new"),
    "rename-onto": lambda s: s.other.rename(s.d / "old"),
    "rename-within": lambda s: (s.d / "old").rename(s.d / "new"),
    "rename-out": lambda s: (s.d / "old").rename(s.base / "out"),
    "rename-itself": lambda s: s.d.rename(s.base / "e"),
    "unlink": lambda s: (s.d / "old").unlink(),
    "rmdir": lambda s: (s.d / "sub").rmdir(),
    "rmdir-itself": lambda s: s.d.rmdir(),
    "chmod": lambda s: s.d.chmod(0o700),
    "touch": lambda s: os.utime(s.d),
    "utimens": lambda s: os.utime(s.d, ns=(1, 2)),
    "setxattr": lambda s: os.setxattr(s.d, "user.a", b"1"),
    "list": lambda s: sorted(os.listdir(s.d)),
    "write-below": lambda s: (s.d / "old").write_bytes(b"new"),
    "create-below": lambda s: (s.d / "sub" / "deep").write_bytes(b"new"),
    "chmod-below": lambda s: (s.d / "old").chmod(0o600),
}
CALLS = {**{f"file-{name}": call for name, call in FILE_CALLS.items()}, **{f"dir-{n}": c for n, c in DIRECTORY_CALLS.items()}}
#: These calls must fail on an immutable inode. Otherwise the comparison could pass without exercising the flag.
REFUSED_TO_IMMUTABLE = {
    "file-open-write",
    "file-chmod",
    "file-unlink",
    "file-link",
    "file-setxattr",
    "dir-create",
    "dir-unlink",
}


def outcome(base: Path, flags: int, call: str) -> object:
    subject = Subject(base)
    try:
        set_flags(subject.d if call.startswith("dir-") else subject.f, flags)
        try:
            result = CALLS[call](subject)
            return None if isinstance(result, Path) else result
        except OSError as error:
            return errno.errorcode[error.errno or 0]
    finally:
        subject.close()


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("flags", [0, IMMUTABLE, APPEND, NODUMP, IMMUTABLE | APPEND], ids=["none", "i", "a", "d", "ia"])
def test_inode_flags_restrict_calls_as_on_a_local_file_system(cluster: Cluster, here: Path, flags: int, call: str) -> None:
    local = cluster.home / f"local-{flags}-{call}"
    expected = outcome(local, flags, call)
    assert outcome(here / "s", flags, call) == expected
    if flags & IMMUTABLE and call in REFUSED_TO_IMMUTABLE:
        assert expected == "EPERM"


@pytest.fixture
def flagged(here: Path) -> Iterator[Callable[[str, int], Path]]:
    paths: list[Path] = []

    def make(name: str, flags: int) -> Path:
        path = here / name
        path.write_bytes(b"contents")
        paths.append(path)
        set_flags(path, flags)
        return path

    yield make
    for path in paths:
        if path.exists():
            set_flags(path, 0)


def test_chattr_and_lsattr_work(flagged: Callable[[str, int], Path], here: Path) -> None:
    file = flagged("f", 0)
    subprocess.run(["chattr", "+id", file], check=True)
    letters = subprocess.run(["lsattr", file], check=True, capture_output=True, text=True).stdout.split()[0]
    assert set(letters) - {"-"} == {"i", "d"}
    assert get_flags(file) == IMMUTABLE | NODUMP
    subprocess.run(["chattr", "-i", "+a", file], check=True)
    assert get_flags(file) == APPEND | NODUMP
    subprocess.run(["chattr", "=", file], check=True)
    assert get_flags(file) == 0
    subprocess.run(["chattr", "+d", here], check=True)
    assert get_flags(here) == NODUMP
    (here / "inherits").mkdir()
    assert get_flags(here / "inherits") == NODUMP


def test_stat_shows_the_new_ctime_after_chattr(flagged: Callable[[str, int], Path]) -> None:
    """The file stays open, because a close would make the kernel refresh the attributes anyway."""
    with flagged("f", 0).open() as file:
        before_ns = os.fstat(file.fileno()).st_ctime_ns
        fcntl.ioctl(file, SETFLAGS, struct.pack("<Q", NODUMP))
        assert os.fstat(file.fileno()).st_ctime_ns > before_ns


def test_unsupported_inode_flags_are_refused(flagged: Callable[[str, int], Path]) -> None:
    file = flagged("f", NODUMP)
    for flag in (0x1, 0x2, 0x4, 0x4000, 0x8000, 0x10000, 0x20000, 0x800000):  # s u c j t D T C of chattr(1)
        with pytest.raises(OSError, match="not supported") as refused:
            set_flags(file, flag)
        assert refused.value.errno == errno.EOPNOTSUPP
    assert get_flags(file) == NODUMP


def test_fsgetxattr_and_fssetxattr_use_the_same_flags_as_chattr(flagged: Callable[[str, int], Path]) -> None:
    file = flagged("f", IMMUTABLE | NODUMP)
    fd = os.open(file, os.O_RDONLY)
    try:
        assert fcntl.ioctl(fd, FSGETXATTR, bytes(28)) == struct.pack("<I24x", 0x08 | 0x80)
        fcntl.ioctl(fd, FSSETXATTR, struct.pack("<I24x", 0x10))
        assert get_flags(file) == APPEND
        for unsupported in (struct.pack("<I24x", 0x10 | 0x8000), struct.pack("<IIIII8x", 0x10, 0, 0, 7, 0)):  # dax; a project
            with pytest.raises(OSError, match="not supported"):
                fcntl.ioctl(fd, FSSETXATTR, unsupported)
        with pytest.raises(OSError, match="Inappropriate"):
            fcntl.ioctl(fd, 0x5421 + 0x1000, 0)
    finally:
        os.close(fd)
    assert get_flags(file) == APPEND


def test_reads_do_not_update_the_access_time_of_a_noatime_file(cluster: Cluster, here: Path) -> None:
    """The file inherits chattr +A from its directory. Both mounts read it, and neither reports the access."""
    second = cluster.mount("second", "-o", "strictatime")
    try:
        subprocess.run(["chattr", "+A", here], check=True)
        noatime, plain = here / "quiet", here / "plain"
        for file in (noatime, plain):
            file.write_bytes(b"contents")
        set_flags(plain, 0)
        assert "A" in subprocess.run(["lsattr", noatime], check=True, capture_output=True, text=True).stdout.split()[0]
        for file in (noatime, plain):
            os.utime(file, ns=(5, 5))
            there = second / file.relative_to(cluster.mountpoint)
            assert there.read_bytes() == file.read_bytes() == b"contents"
        os.listdir(here)
        wait_for(lambda: plain.stat().st_atime_ns != 5, "the read of the other file to be noted")
        assert noatime.stat().st_atime_ns == 5
        assert (second / noatime.relative_to(cluster.mountpoint)).stat().st_atime_ns == 5
        os.utime(noatime, ns=(7, 7))
        assert noatime.stat().st_atime_ns == 7
    finally:
        cluster.unmount("second")


def test_each_write_to_a_file_with_the_sync_flag_is_committed_immediately(
    cluster: Cluster, flagged: Callable[[str, int], Path]
) -> None:
    """chattr +S: another mount reads what was written before the file is closed."""
    second = cluster.mount("second")
    try:
        file = flagged("f", SYNC)
        with open(file, "r+b", buffering=0) as writer:
            writer.write(b"CONTENTS")
            assert (second / file.relative_to(cluster.mountpoint)).read_bytes() == b"CONTENTS"
    finally:
        cluster.unmount("second")


def test_the_owner_may_set_nodump_but_only_root_immutable_or_append(flagged: Callable[[str, int], Path], here: Path) -> None:
    here.chmod(0o755)
    file = flagged("f", 0)
    os.chown(file, 1000, 1000)
    file.chmod(0o644)
    assert refusal_to(User(1000, 1000), lambda: set_flags(file, NODUMP)) == 0
    assert get_flags(file) == NODUMP
    assert refusal_to(User(1000, 1000), lambda: set_flags(file, NODUMP | IMMUTABLE)) == errno.EPERM
    assert refusal_to(User(1000, 1000), lambda: set_flags(file, APPEND)) == errno.EPERM
    assert refusal_to(User(1001, 1001), lambda: set_flags(file, 0)) == errno.EPERM
    set_flags(file, IMMUTABLE)
    assert refusal_to(User(1000, 1000), lambda: set_flags(file, 0)) == errno.EPERM
    assert refusal_to(User(1000, 1000), lambda: set_flags(file, IMMUTABLE | NODUMP)) == 0
    assert get_flags(file) & TESTED_FLAGS == IMMUTABLE | NODUMP


def test_flags_affect_already_open_descriptors_as_on_a_local_file_system(
    flagged: Callable[[str, int], Path], cluster: Cluster
) -> None:
    """Immutable keeps earlier writes and refuses new ones. Append-only still lets an existing descriptor overwrite."""
    local = cluster.home / "open-before"
    local.write_bytes(b"contents")
    for flag, allowed in ((IMMUTABLE, False), (APPEND, True)):
        for file in (local, flagged("f", 0)):
            file.write_bytes(b"contents")
            fd = os.open(file, os.O_RDWR)
            try:
                os.pwrite(fd, b"BEFORE", 0)
                set_flags(file, flag)
                assert os.pread(fd, 8, 0) == b"BEFOREts"
                if allowed:
                    os.pwrite(fd, b"after!", 0)
                else:
                    with pytest.raises(PermissionError):
                        os.pwrite(fd, b"after!", 0)
                with pytest.raises(PermissionError):
                    os.ftruncate(fd, 3)
                os.fsync(fd)
            finally:
                os.close(fd)
            assert file.read_bytes() == (b"after!ts" if allowed else b"BEFOREts"), file
            set_flags(file, 0)


def test_another_mount_enforces_a_new_immutable_flag(cluster: Cluster, flagged: Callable[[str, int], Path]) -> None:
    """This holds even if that mount has the file open, and has cached it without the flag."""
    second = cluster.mount("second")
    try:
        file = flagged("f", 0)
        there = second / file.relative_to(cluster.mountpoint)
        fd = os.open(there, os.O_RDWR)
        os.pwrite(fd, b"C", 0)
        os.fsync(fd)
        set_flags(file, IMMUTABLE)

        def refused() -> bool:
            try:
                os.pwrite(fd, b"D", 0)
                os.fsync(fd)
            except PermissionError:
                return True
            return False

        wait_for(refused, "a write through the other mount to be refused")
        with pytest.raises(PermissionError):
            os.open(there, os.O_WRONLY)
        with pytest.raises(PermissionError):
            there.unlink()
        with pytest.raises(PermissionError):
            there.chmod(0o600)
        assert get_flags(there) == IMMUTABLE
        os.close(fd)
        set_flags(there, 0)
        wait_for(lambda: get_flags(file) == 0, "the flag to be gone here")
        file.write_bytes(b"again")
    finally:
        cluster.unmount("second")
