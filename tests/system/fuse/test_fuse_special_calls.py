"""Rarely used system calls, compared with a local file system or checked against an explicit guarantee."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import select
import socket
import stat
import struct
import subprocess
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.kit.real.cluster import Cluster
from tests.kit.real.kernel_caches import forget_inodes
from tests.kit.real.users import User, as_user
from tests.kit.syscalls import copy_file_range
from tests.kit.waiting import DEADLINE_S, wait_for

pytestmark = pytest.mark.full

LIBC = ctypes.CDLL(None, use_errno=True)
AT_FDCWD = -100
NOREPLACE, EXCHANGE, WHITEOUT = 1, 2, 4


def errno_from(result: int) -> int:
    """Return the errno of the LIBC call that returned `result`, or 0 if it succeeded."""
    return ctypes.get_errno() if result < 0 else 0


@pytest.mark.parametrize("flags", [0, NOREPLACE, EXCHANGE, WHITEOUT, WHITEOUT | NOREPLACE, NOREPLACE | EXCHANGE, 8])
@pytest.mark.parametrize("there", [False, True], ids=["free", "taken"])
def test_renameat2_flags_behave_as_on_a_local_file_system(cluster: Cluster, here: Path, flags: int, there: bool) -> None:
    """This includes the whiteout that replaces the old name, and the flags that ext4 refuses."""
    outcomes = []
    for folder in (cluster.home / f"local-{flags}-{there}", here / "d"):
        folder.mkdir()
        (folder / "a").write_text("a")
        if there:
            (folder / "b").write_text("b")
        code = errno_from(LIBC.renameat2(AT_FDCWD, bytes(folder / "a"), AT_FDCWD, bytes(folder / "b"), flags))
        entries = {}
        for name in sorted(os.listdir(folder)):
            status = (folder / name).lstat()
            entries[name] = (
                status.st_mode,
                status.st_rdev,
                (folder / name).read_bytes() if stat.S_ISREG(status.st_mode) else b"",
            )
        outcomes.append((code, entries))
    assert outcomes[1] == outcomes[0]
    if flags & WHITEOUT and not outcomes[0][0]:
        assert outcomes[1][1]["a"] == (stat.S_IFCHR, 0, b"")


@pytest.mark.parametrize(
    "kind", [stat.S_IFREG, stat.S_IFIFO, stat.S_IFSOCK, stat.S_IFCHR, stat.S_IFBLK, stat.S_IFDIR, stat.S_IFLNK]
)
def test_mknod_of_every_type_behaves_as_on_a_local_file_system(cluster: Cluster, here: Path, kind: int) -> None:
    outcomes = []
    for folder in (cluster.home, here):
        path = folder / f"node-{kind:o}"
        try:
            os.mknod(path, kind | 0o640, os.makedev(7, 300) if kind in (stat.S_IFCHR, stat.S_IFBLK) else 0)
        except OSError as error:
            outcomes.append((error.errno, 0, 0))
        else:
            status = path.lstat()
            outcomes.append((0, status.st_mode, status.st_rdev))
    assert outcomes[0] == outcomes[1]


def test_a_fifo_passes_data_between_two_processes(here: Path) -> None:
    fifo = here / "fifo"
    os.mkfifo(fifo)
    writer = subprocess.Popen(["sh", "-c", 'printf hello > "$0"', fifo])
    assert fifo.read_bytes() == b"hello"
    assert writer.wait(DEADLINE_S) == 0


def test_a_unix_socket_passes_data(here: Path) -> None:
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(here / "s"))
        server.listen()
        with socket.socket(socket.AF_UNIX) as client:
            client.connect(str(here / "s"))
            accepted, _ = server.accept()
            client.sendall(b"hello")
            assert accepted.recv(10) == b"hello"
            accepted.close()
    assert stat.S_ISSOCK((here / "s").lstat().st_mode)


CAPABILITY = struct.pack("<IIIII", 0x02000001, 1 << 10, 0, 0, 0)  # VFS_CAP_REVISION_2, cap_net_bind_service=ep


@pytest.mark.parametrize("change", ["write", "truncate", "chown", "chmod", "append-as-user"])
def test_file_capabilities_are_cleared_as_on_a_local_file_system(cluster: Cluster, here: Path, change: str) -> None:
    def truncate(path: Path) -> None:
        os.truncate(path, 2)

    acts: dict[str, Callable[[Path], object]] = {
        "write": lambda path: path.write_bytes(b"other"),
        "truncate": truncate,
        "chown": lambda path: os.chown(path, 1000, 1000),
        "chmod": lambda path: path.chmod(0o700),
        "append-as-user": lambda path: subprocess.run(["sh", "-c", f"echo x >> {path}"], check=True, user=1000, group=1000),
    }
    outcomes = []
    here.chmod(0o755)
    for folder in (cluster.home, here):
        file = folder / f"cap-{change}"
        file.write_bytes(b"program")
        file.chmod(0o777)
        os.setxattr(file, "security.capability", CAPABILITY)
        assert os.getxattr(file, "security.capability") == CAPABILITY
        acts[change](file)
        outcomes.append(os.listxattr(file))
    assert outcomes[0] == outcomes[1]


def test_xattr_calls_handle_buffer_sizes_as_on_a_local_file_system(cluster: Cluster, here: Path) -> None:
    """This includes size queries with an empty buffer, and buffers that are too small."""
    outcomes = []
    for folder in (cluster.home, here):
        file = bytes(folder / "xattrs")
        Path(os.fsdecode(file)).touch()
        os.setxattr(file, "user.a", b"12345")
        os.setxattr(file, "user.empty", b"")
        results = []
        for name in (b"user.a", b"user.empty", b"user.none"):
            for size in (0, 1, 5, 100):
                buffer = ctypes.create_string_buffer(100)
                length = LIBC.getxattr(file, name, buffer, size)
                results.append(length if length >= 0 else -ctypes.get_errno())
        for size in (0, 1, 5, 18, 100):
            buffer = ctypes.create_string_buffer(100)
            length = LIBC.listxattr(file, buffer, size)
            results.append(length if length >= 0 else -ctypes.get_errno())
        for flags in (1, 2):
            results += [errno_from(LIBC.setxattr(file, name, b"x", 1, flags)) for name in (b"user.a", b"user.new")]
        outcomes.append(results)
    assert outcomes[0] == outcomes[1]


def test_trusted_xattrs_are_listed_only_for_root(here: Path) -> None:
    here.chmod(0o755)
    file = here / "f"
    file.touch()
    os.setxattr(file, "trusted.secret", b"1")
    os.setxattr(file, "user.shown", b"1")
    assert sorted(os.listxattr(file)) == ["trusted.secret", "user.shown"]
    assert as_user(User(1000, 1000), lambda: os.listxattr(file)) == ["user.shown"]


def test_inode_numbers_are_stable_across_cache_drops_and_mounts(cluster: Cluster, here: Path) -> None:
    (here / "d" / "e").mkdir(parents=True)
    (here / "d" / "f").touch()
    before = [path.stat().st_ino for path in (here, here / "d", here / "d" / "f", here / "d" / "e" / "..")]
    forget_inodes(cluster.mountpoint)
    after = [path.stat().st_ino for path in (here, here / "d", here / "d" / "f", here / "d" / "e" / "..")]
    assert before == after
    other = cluster.mount("numbers") / here.relative_to(cluster.mountpoint)
    try:
        assert [path.stat().st_ino for path in (other, other / "d", other / "d" / "f", other / "d" / "e" / "..")] == before
    finally:
        cluster.unmount("numbers")


class FileHandle(ctypes.Structure):
    _fields_ = (("bytes", ctypes.c_uint), ("type", ctypes.c_int), ("handle", ctypes.c_ubyte * 128))


def handle_of(path: Path) -> FileHandle:
    handle = FileHandle(bytes=128)
    mount = ctypes.c_int()
    assert LIBC.name_to_handle_at(AT_FDCWD, bytes(path), ctypes.byref(handle), ctypes.byref(mount), 0) == 0
    return handle


def open_handle(mountpoint: Path, handle: FileHandle) -> int:
    root = os.open(mountpoint, os.O_RDONLY | os.O_DIRECTORY)
    try:
        return LIBC.open_by_handle_at(root, ctypes.byref(handle), os.O_RDONLY)
    finally:
        os.close(root)


def test_file_handles_survive_cache_drops_and_remounts(cluster: Cluster, here: Path) -> None:
    """An NFS server that exports the mount depends on this."""
    file = here / "f"
    file.write_bytes(b"contents")
    handle = handle_of(file)
    for remount in (False, True):
        if remount:
            cluster.unmount("mnt")
            cluster.mount("mnt")
        else:
            forget_inodes(cluster.mountpoint)
        fd = open_handle(cluster.mountpoint, handle)
        assert fd >= 0, os.strerror(ctypes.get_errno())
        assert os.read(fd, 100) == b"contents"
        os.close(fd)
    file.unlink()

    def stale() -> bool:
        forget_inodes(cluster.mountpoint)
        fd = open_handle(cluster.mountpoint, handle)
        if fd >= 0:
            os.close(fd)
        return fd < 0 and ctypes.get_errno() == errno.ESTALE

    wait_for(stale, "the handle of a removed file to be stale")


def test_seekdir_resumes_a_listing_at_the_position_from_telldir(here: Path) -> None:
    names = {f"{number:03}" for number in range(300)}
    for name in names:
        (here / name).touch()
    LIBC.fdopendir.restype = ctypes.c_void_p
    LIBC.readdir.restype = ctypes.c_void_p
    directory = ctypes.c_void_p(LIBC.fdopendir(os.open(here, os.O_RDONLY)))

    def next_name() -> str | None:
        entry = LIBC.readdir(directory)
        return os.fsdecode(ctypes.string_at(entry + 19)) if entry else None

    LIBC.telldir.restype = ctypes.c_long
    entries: list[tuple[int, str]] = []
    while True:
        position = LIBC.telldir(directory)
        name = next_name()
        if name is None:
            break
        entries.append((position, name))
    assert {name for _, name in entries} == names | {".", ".."}
    for position, name in [entries[0], entries[1], entries[2], entries[150], entries[-1], entries[7]]:
        LIBC.seekdir(directory, ctypes.c_long(position))
        assert next_name() == name
    LIBC.closedir(directory)


def test_directories_can_be_synced_and_files_can_be_polled(here: Path) -> None:
    fd = os.open(here, os.O_RDONLY)
    os.fsync(fd)
    os.fdatasync(fd)
    assert LIBC.syncfs(fd) == 0
    os.close(fd)
    with (here / "f").open("w+b") as file:
        poll = select.poll()
        poll.register(file, select.POLLIN | select.POLLOUT)
        assert poll.poll(1000) == [(file.fileno(), select.POLLIN | select.POLLOUT)]
        assert select.select([file], [file], [], 1) == ([file], [file], [])
        with select.epoll() as epoll:  # ext4 refuses regular files here, FUSE does not
            epoll.register(file, select.EPOLLIN | select.EPOLLOUT)
            assert epoll.poll(1) == [(file.fileno(), select.EPOLLIN | select.EPOLLOUT)]


def test_inotify_reports_local_changes(here: Path) -> None:
    fd = LIBC.inotify_init1(os.O_CLOEXEC)
    assert LIBC.inotify_add_watch(fd, bytes(here), 0xFFF) > 0
    watchdog = threading.Timer(10, os.close, (fd,))
    (here / "f").write_bytes(b"x")
    (here / "f").rename(here / "g")
    (here / "g").unlink()
    seen: set[int] = set()
    watchdog.start()
    try:
        while 0x200 not in seen:
            events = os.read(fd, 4096)
            while events:
                _, mask, _, length = struct.unpack_from("iIII", events)
                seen.add(mask & 0xFFF)
                events = events[16 + length :]
    finally:
        watchdog.cancel()
        os.close(fd)
    assert {0x100, 0x2, 0x8, 0x40, 0x80, 0x200} <= seen  # created, modified, closed, moved from and to, deleted


EDGES = [-(1 << 63), -1, 1 << 31, 1 << 32, 1 << 46, 1 << 57, 1 << 62, (1 << 63) - 4096, (1 << 63) - 1]
#: Calls that take one numeric argument. They are made on a file of 9 bytes.
NUMERIC_CALLS: dict[str, Callable[[int, int], object]] = {
    "seek-data": lambda fd, n: os.lseek(fd, n, os.SEEK_DATA),
    "seek-hole": lambda fd, n: os.lseek(fd, n, os.SEEK_HOLE),
    "read": lambda fd, n: os.pread(fd, 10, n),
    "write": lambda fd, n: os.pwrite(fd, b"x", n),
    "truncate": os.ftruncate,
    "allocate-at": lambda fd, n: os.posix_fallocate(fd, n, 4096),
    "allocate-long": lambda fd, n: os.posix_fallocate(fd, 0, n),
    "copy-from": lambda fd, n: copy_file_range(fd, fd, 1, n, 4096),
    "copy-to": lambda fd, n: copy_file_range(fd, fd, 1, 0, n),
    "lock-at": lambda fd, n: fcntl.fcntl(fd, fcntl.F_SETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, n, 1, 0)),
    "lock-long": lambda fd, n: fcntl.fcntl(fd, fcntl.F_SETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 1, n, 0)),
    "owner": lambda fd, n: os.fchown(fd, n & 0xFFFFFFFE, n & 0xFFFFFFFE),
    "time": lambda fd, n: os.utime(fd, ns=(n * 10**9, n * 10**9 + 5)),
}


@pytest.mark.parametrize("call", NUMERIC_CALLS)
def test_extreme_numeric_arguments_never_cause_eio(here: Path, call: str) -> None:
    """An out-of-range number must be refused with an errno that tells the caller what is wrong."""
    errnos = {}
    for number in EDGES:
        file = here / f"{call}{number}"
        file.write_bytes(b"contents\n")
        fd = os.open(file, os.O_RDWR)
        try:
            NUMERIC_CALLS[call](fd, number)
        except OSError as error:
            errnos[number] = error.errno
        finally:
            os.close(fd)
    assert set(errnos.values()) <= {errno.EINVAL, errno.EFBIG, errno.ENXIO, errno.EOVERFLOW, errno.ENOSPC}, errnos
