"""System calls that can block on a mount. This file runs as a program, once for each call (child_calls.py).

The node plugin holds the mounts' FUSE descriptors. It must not wait for one of these mounts, because it could then not even
exit. This program holds no FUSE descriptor, so it may wait. It runs as root on a file system that tenants control, so it
follows no symbolic link below `root`. It imports only the standard library, to start fast.

    python child.py CALL ARGUMENTS      ARGUMENTS is a JSON list; stdout gets {"result": ...} or {"errno": ..., "error": ...}
"""

import contextlib
import ctypes
import errno
import json
import os
import stat
import sys

DEAD = (errno.ENOTCONN, errno.ECONNABORTED, errno.ECONNREFUSED)  # the errors of a mount that has lost its connection

# The numbers are the same on all architectures. mount_setattr(2) needs Linux 5.12.
_OPEN_TREE, _MOVE_MOUNT, _MOUNT_SETATTR = 428, 429, 442
_AT_FDCWD, _AT_EMPTY_PATH = -100, 0x1000
_OPEN_TREE_CLONE, _MOVE_MOUNT_F_EMPTY_PATH, _MOUNT_ATTR_RDONLY, _MS_PRIVATE = 1, 4, 1, 1 << 18
_MNT_DETACH, _UMOUNT_NOFOLLOW = 2, 8
_GROUP_ACCESS = stat.S_IRWXG | stat.S_ISGID
_READ_BYTES = 4 << 20
_DEPTH_MAX = 200
_PIECE_BYTES, _FETCH = 8 << 20, "keel.cache.fetch."  # see keelfs/client/warmup/requests.py
_FETCHES = 16
_COPY_BYTES_MIN, _FINISH = 4 << 20, "keel.cache.finish.0"

_libc = ctypes.CDLL(None, use_errno=True)


def bind(root: str, path: str, target: str, read_only: bool) -> None:
    """Bind-mount a directory on `target` atomically, so that a read-only bind is never writable.

    The new mount has private propagation. Otherwise a mount on top of it would also appear on top of all other binds.
    """
    tree = _syscall(_OPEN_TREE, _open(root, path, os.O_PATH), b"", _AT_EMPTY_PATH | _OPEN_TREE_CLONE)
    attributes = bytes((ctypes.c_uint64 * 4)(_MOUNT_ATTR_RDONLY if read_only else 0, 0, _MS_PRIVATE, 0))
    _syscall(_MOUNT_SETATTR, tree, b"", _AT_EMPTY_PATH, attributes, len(attributes))
    _syscall(_MOVE_MOUNT, tree, b"", _AT_FDCWD, os.fsencode(target), _MOVE_MOUNT_F_EMPTY_PATH)


def remove(target: str) -> None:
    """Unmount everything on `target`, and remove the directory. That also removes the copies in other mount namespaces."""
    while _libc.umount2(os.fsencode(target), _MNT_DETACH | _UMOUNT_NOFOLLOW) == 0:
        pass
    if (code := ctypes.get_errno()) not in (errno.EINVAL, errno.ENOENT):
        raise OSError(code, os.strerror(code))
    with contextlib.suppress(FileNotFoundError):
        os.rmdir(target)


def remove_broken(targets: list[str]) -> None:
    """Remove those of the kubelet's binds whose mount is dead or whose file is gone.

    The kubelet may bind there again at any time. So each bind is examined and unmounted through the same descriptor.
    """
    for target in targets:
        with contextlib.suppress(FileNotFoundError):
            while _is_broken(bound := os.open(target, os.O_PATH | os.O_NOFOLLOW)):
                if _libc.umount2(f"/proc/self/fd/{bound}".encode(), _MNT_DETACH) != 0:
                    raise OSError(code := ctypes.get_errno(), os.strerror(code))
                # A container that is just starting must not get the empty mountpoint. This fails if another bind is there.
                with contextlib.suppress(OSError):
                    (os.rmdir if os.path.isdir(target) else os.unlink)(target)
            os.close(bound)


def _is_broken(file: int) -> bool:
    try:
        os.fstatvfs(file)  # the kernel may answer fstat from its cache, even for a dead mount
        os.fstat(file)
    except OSError as error:
        return error.errno in (*DEAD, errno.ESTALE)
    return False


def usage(root: str, path: str) -> list[int]:
    """Return [total, used, available] in bytes, followed by the same three numbers for inodes."""
    stats = os.fstatvfs(_open(root, path, os.O_PATH))
    blocks = (stats.f_blocks, stats.f_blocks - stats.f_bfree, stats.f_bavail)
    return [*(count * stats.f_frsize for count in blocks), stats.f_files, stats.f_files - stats.f_ffree, stats.f_ffree]


def set_group(root: str, path: str, group: int, replace: bool) -> None:
    """Change a directory's group, and set the setgid bit so that new files inherit it.

    If the directory already belongs to a different group, other than root's, it is changed only with `replace`.
    """
    directory = _open(root, path, os.O_RDONLY | os.O_DIRECTORY)
    info = os.fstat(directory)
    if info.st_gid != group:
        if info.st_gid != 0 and not replace:
            return
        os.fchown(directory, -1, group)
    if info.st_mode & _GROUP_ACCESS != _GROUP_ACCESS:
        os.fchmod(directory, stat.S_IMODE(info.st_mode) | _GROUP_ACCESS)


def warm(root: str, paths: list[str]) -> int:
    """Load files and directory trees into the cache, and return their size in bytes. Unreadable files are skipped."""
    total = 0
    for path in paths:
        with contextlib.suppress(OSError):
            parent, name = os.path.split(path)
            total += _read(_open(root, parent, os.O_PATH), name or ".", _DEPTH_MAX)
    return total


def _read(directory: int, name: str, depth: int) -> int:
    """Warm up a file or tree, and return its size in bytes.

    This does not use os.fwalk, which would open the target of a symbolic link, possibly a device.
    """
    total = 0
    with contextlib.suppress(OSError):
        file = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=directory)
        try:
            info = os.fstat(file)
            if stat.S_ISDIR(info.st_mode) and depth:
                total = sum(_read(file, child, depth - 1) for child in os.listdir(file))
            elif stat.S_ISREG(info.st_mode):
                total = _cache(file, info)
                if info.st_size >= _COPY_BYTES_MIN:
                    os.getxattr(file, _FINISH)  # with passthrough, this waits until the local copy is complete
        finally:
            os.close(file)
    return total


def _cache(file: int, info: os.stat_result) -> int:
    if _PIECE_BYTES < info.st_size <= 512 * info.st_blocks and _fetch(file, info.st_size):
        return info.st_size
    return sum(map(len, iter(lambda: os.read(file, _READ_BYTES), b"")))


def _fetch(file: int, size: int) -> bool:
    """Ask the mount to load a large file into its cache, as `keelfs warmup` does.

    Returns False if the mount cannot do that, and the caller then reads the file instead. Small files are always read instead,
    because reading makes the mount prefetch the rest of their directory.
    """
    from concurrent.futures import ThreadPoolExecutor  # lazy import: the other calls start faster without it

    with contextlib.suppress(OSError), ThreadPoolExecutor(_FETCHES) as threads:
        for first in range(0, size, 1024 * _PIECE_BYTES):
            offsets = range(first, size, _PIECE_BYTES)[:1024]
            list(threads.map(lambda offset: os.getxattr(file, f"{_FETCH}{offset}"), offsets))
        return True
    return False


def _open(root: str, path: str, flags: int) -> int:
    """Open a directory below `root`. The descriptors of its ancestors stay open until this program exits."""
    directory = os.open(root, flags | os.O_DIRECTORY)
    for name in filter(None, path.split("/")):
        if name == "..":
            raise OSError(errno.EXDEV, "the path leaves the volume")
        directory = os.open(name, flags | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=directory)
    return directory


def _syscall(*arguments: int | bytes) -> int:
    result: int = _libc.syscall(*(ctypes.c_long(argument) if isinstance(argument, int) else argument for argument in arguments))
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, "the node needs Linux 5.12 or later" if code == errno.ENOSYS else os.strerror(code))
    return result


if __name__ == "__main__":
    try:
        print(json.dumps({"result": globals()[sys.argv[1]](*json.loads(sys.argv[2]))}))
    except OSError as failure:
        print(json.dumps({"errno": failure.errno, "error": failure.strerror}))
