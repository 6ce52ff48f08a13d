"""The system calls that wait for a mount's answer. This file runs as a program, once for each call (child_calls.py).

A process that holds a FUSE descriptor must not wait for that mount, because it could then not even exit. This program holds
none. It runs as root on a file system that tenants control, so it follows no symbolic link below `root`. It imports only the
standard library, to start fast.

    python child.py CALL ARGUMENTS      ARGUMENTS is a JSON list; stdout gets {"result": ...} or {"errno": ..., "error": ...}
"""

import contextlib
import ctypes
import errno
import json
import os
import stat
import sys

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
    """Mount a directory on `target` in one step, so that it is never writable by mistake. The new mount is no peer of the
    others: a mount on top of it would otherwise appear on top of all of them."""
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


def usage(root: str, path: str) -> list[int]:
    """Total, used and available bytes, then the same for inodes."""
    found = os.fstatvfs(_open(root, path, os.O_PATH))
    blocks = (found.f_blocks, found.f_blocks - found.f_bfree, found.f_bavail)
    return [*(count * found.f_frsize for count in blocks), found.f_files, found.f_files - found.f_ffree, found.f_ffree]


def give_to_group(root: str, path: str, group: int, replace: bool) -> None:
    """Give a directory to a group, which new files then inherit. Without `replace`, only if it still has the group of root."""
    directory = _open(root, path, os.O_RDONLY | os.O_DIRECTORY)
    found = os.fstat(directory)
    if found.st_gid != group:
        if found.st_gid != 0 and not replace:
            return
        os.fchown(directory, -1, group)
    if found.st_mode & _GROUP_ACCESS != _GROUP_ACCESS:
        os.fchmod(directory, stat.S_IMODE(found.st_mode) | _GROUP_ACCESS)


def warm(root: str, paths: list[str]) -> int:
    """Cache these files, and all below these directories. Returns the number of bytes. Skips what it cannot read."""
    total = 0
    for path in paths:
        with contextlib.suppress(OSError):
            parent, name = os.path.split(path)
            total += _read(_open(root, parent, os.O_PATH), name or ".", _DEPTH_MAX)
    return total


def _read(directory: int, name: str, depth: int) -> int:
    """Warm up a file or tree, and return its bytes. os.fwalk would open a link's target, which may be a device."""
    total = 0
    with contextlib.suppress(OSError):
        file = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=directory)
        try:
            found = os.fstat(file)
            if stat.S_ISDIR(found.st_mode) and depth:
                total = sum(_read(file, one, depth - 1) for one in os.listdir(file))
            elif stat.S_ISREG(found.st_mode):
                total = _cache(file, found)
                if found.st_size >= _COPY_BYTES_MIN:
                    os.getxattr(file, _FINISH)  # a mount with passthrough answers when the file has its copy
        finally:
            os.close(file)
    return total


def _cache(file: int, found: os.stat_result) -> int:
    if _PIECE_BYTES < found.st_size <= 512 * found.st_blocks and _fetch(file, found.st_size):
        return found.st_size
    return sum(map(len, iter(lambda: os.read(file, _READ_BYTES), b"")))


def _fetch(file: int, size: int) -> bool:
    """Let the mount load a large file into its cache, as `keelfs warmup` does. False: it cannot, so read the file. Small files
    are always read, which makes the mount prefetch their directory."""
    from concurrent.futures import ThreadPoolExecutor  # here: the other calls start faster without it

    with contextlib.suppress(OSError), ThreadPoolExecutor(_FETCHES) as threads:
        for first in range(0, size, 1024 * _PIECE_BYTES):
            offsets = range(first, size, _PIECE_BYTES)[:1024]
            list(threads.map(lambda offset: os.getxattr(file, f"{_FETCH}{offset}"), offsets))
        return True
    return False


def _open(root: str, path: str, flags: int) -> int:
    """A directory below `root`. The descriptors on the way stay open until this program ends."""
    directory = os.open(root, flags | os.O_DIRECTORY)
    for name in filter(None, path.split("/")):
        if name == "..":
            raise OSError(errno.EXDEV, "the path leaves the volume")
        directory = os.open(name, flags | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=directory)
    return directory


def _syscall(*arguments: int | bytes) -> int:
    result: int = _libc.syscall(*(ctypes.c_long(one) if isinstance(one, int) else one for one in arguments))
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, "the node needs Linux 5.12 or later" if code == errno.ENOSYS else os.strerror(code))
    return result


if __name__ == "__main__":
    try:
        print(json.dumps({"result": globals()[sys.argv[1]](*json.loads(sys.argv[2]))}))
    except OSError as failure:
        print(json.dumps({"errno": failure.errno, "error": failure.strerror}))
