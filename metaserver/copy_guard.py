"""Recognizes copies of a data directory. A server does not start on one until the operator has confirmed it.

A copy has the IDs of the original. So it would take over the backups, and delete objects that the original still needs.

A *stamped* file, such as `copy-guard`, begins with its own birth time and inode number. A copy of the file has the same
contents, but a later birth time. Renaming the directory or changing its owner keeps both values. The operator confirms a copy
by deleting `copy-guard`.

A snapshot of the disk or of the file system keeps both values too. Only its *surroundings*, which include the IDs of the block
devices and of a subvolume, can show that it is elsewhere. The server then starts, but holds its deletions
(replica/start_holds.py). The object store cannot show it: while the original is down, it gets the same requests from a clone as
it would from the original.

Only the first Raft group's directory has `copy-guard`, because that group's server starts the servers of the other groups.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import hashlib
import os
import re
import socket
import struct
import uuid
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from keelfs.base import libc, mount_table, pods
from keelfs.base.directory_syncs import sync_directory
from keelfs.base.printable import quoted

FILE_NAME: Final = "copy-guard"

_SERVER_DANGER: Final = "A server on it would take over the backups, and delete data that the original needs"
_SIZE_MAX: Final = 64
_MACHINE_FILES: Final = {"system": "/etc/machine-id", "board": "/sys/class/dmi/id/product_uuid"}
_BLOCK_DEVICES: Final = Path("/sys/dev/block")
#: Where NVMe, SCSI, virtio and loop devices have an ID that is not part of their contents, so that a clone has another.
_DISK_ID_FILES: Final = ("wwid", "device/wwid", "serial", "loop/backing_file")
#: These give each clone its own f_fsid. Others derive it from the copied contents, or from a number that a reboot may change.
_CLONING_FILE_SYSTEMS: Final = ("btrfs", "zfs")
_BTRFS_IOC_FS_INFO: Final = 0x8400941F
_BTRFS_INFO: Final = struct.Struct("16x16s992x")  # of struct btrfs_ioctl_fs_info_args: fsid
_DISK_ID_MAX: Final = 4096
#: The host name that Docker and Podman choose for each new container.
_CONTAINER_NAME: Final = re.compile(r"[0-9a-f]{12}")
_NAMESPACE_FILE: Final = "/var/run/secrets/kubernetes.io/serviceaccount/namespace"
#: A new file gets its times in several steps.
_CREATION_NS: Final = 10**9
_AT_EMPTY_PATH: Final = 0x1000
_STATX_BTIME: Final = 0x800
_STATX: Final = struct.Struct("=I76xqI164x")  # of struct statx: stx_mask, and the two parts of stx_btime


class Stamped(NamedTuple):
    contents: bytes
    is_copy: bool


def read_stamped(path: Path, size_max: int) -> Stamped | None:
    """Read a stamped file, or return None if it is missing. A malformed stamp counts as a copy. Raises OSError."""
    try:
        with open(path, "rb") as file:
            stamp, contents = file.readline(_SIZE_MAX), file.read(size_max)
            born_ns, inode = _birth_ns(file.fileno()), os.fstat(file.fileno()).st_ino
    except FileNotFoundError:
        return None
    try:
        recorded_ns, recorded_inode = map(int, stamp.split())
    except ValueError:
        return Stamped(contents, is_copy=True)
    # The inode number is only a fallback: some file systems renumber inodes, and a copy on a new disk can get the same number.
    return Stamped(contents, born_ns != recorded_ns if born_ns and recorded_ns else inode != recorded_inode)


def write_stamped(path: Path, contents: bytes) -> None:
    """Create or replace a stamped file durably. Raises OSError."""
    draft = path.with_name(f"{path.name}.new")
    draft.unlink(missing_ok=True)
    with open(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(b"%d %d\n%s" % (_birth_ns(file.fileno()), os.fstat(file.fileno()).st_ino, contents))
        file.flush()
        os.fsync(file.fileno())
    draft.rename(path)
    sync_directory(path.parent, strict=True)


def is_copy(directory: Path) -> bool:
    """Return whether the directory is an unconfirmed copy. Raises OSError."""
    guard = read_stamped(directory / FILE_NAME, 0)
    return guard is not None and guard.is_copy


def protect(directory: Path) -> None:
    """Create the guard file durably, unless it exists. Raises OSError."""
    if not (directory / FILE_NAME).exists():
        write_stamped(directory / FILE_NAME, b"")


def is_older_than_its_inode(path: Path) -> bool:
    """Whether a file was last modified before it was created, as in a copy that has kept the times. Raises OSError."""
    try:
        with open(path, "rb") as file:
            return os.fstat(file.fileno()).st_mtime_ns + _CREATION_NS < _birth_ns(file.fileno())
    except FileNotFoundError:
        return False


def surroundings(directory: Path) -> dict[str, str]:
    """Describe where a directory is, by traits that a reboot keeps. Those that cannot be read are left out. Raises OSError.

    A pod is the same on every node, and a container when it is created again. The values are hashed, because machine-id(5) asks
    programs not to expose that ID.
    """
    number = directory.stat().st_dev
    devices = [(_BLOCK_DEVICES / f"{os.major(number)}:{os.minor(number)}").resolve()]
    traits = {"path": os.fspath(directory.resolve()), "device": str(number), "kind": "machine"}
    with contextlib.suppress(OSError):
        if (mount := mount_table.mount_holding(directory.resolve())) is not None and mount.fstype in _CLONING_FILE_SYSTEMS:
            traits["subvolume"] = str(os.statvfs(directory).f_fsid)
            if mount.fstype == "btrfs":
                devices = _btrfs_devices(directory)
    traits["disks"] = " ".join(sorted({disk for device in devices for disk in _disk_ids(device)}))
    mapped = sorted("".join(_text(device / "dm/uuid", _DISK_ID_MAX).split()) for device in devices)
    # A snapshot shares the disks of its origin.
    traits["logical volume"] = " ".join(name for name in mapped if name.startswith("LVM-"))
    if pods.in_pod():
        traits |= {"kind": "pod", "pod": os.environ.get("POD", ""), "namespace": _text(_NAMESPACE_FILE)}
    else:
        cards = sorted(_text(card.with_name("address")) for card in Path("/sys/class/net").glob("*/device"))
        traits |= {name: _text(path) for name, path in _MACHINE_FILES.items()}
        traits |= {"cards": " ".join(cards), "name": os.environ.get("KEELFS_MACHINE", "")}
        traits["host"] = "container" if _CONTAINER_NAME.fullmatch(host := socket.gethostname()) else host
    return {name: " ".join(map(_hashed, value.split())) for name, value in traits.items() if value.strip()}


def is_elsewhere(before: Mapping[str, str], now: Mapping[str, str]) -> bool:
    """Whether two results of `surroundings` are of different machines, or of different disks of one machine."""
    changed = {name for name in before.keys() & now.keys() if before[name] != now[name]}
    for name in changed & {"cards", "disks", "logical volume"}:
        if not set(before[name].split()).isdisjoint(now[name].split()):
            changed.remove(name)  # one was added or replaced
    # A rename changes only the path, and a reboot may change only the device's number.
    return bool(changed - {"path", "device"}) or changed == {"path", "device"}


def _btrfs_devices(directory: Path) -> list[Path]:
    """Return the directories in sysfs of the block devices under a Btrfs, whose st_dev names none. Raises OSError."""
    info, fd = bytearray(_BTRFS_INFO.size), os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.ioctl(fd, _BTRFS_IOC_FS_INFO, info)
    finally:
        os.close(fd)
    [fsid] = _BTRFS_INFO.unpack(info)
    return [link.resolve() for link in Path(f"/sys/fs/btrfs/{uuid.UUID(bytes=fsid)}/devices").iterdir()]


def _disk_ids(device: Path) -> Iterator[str]:
    """Yield the IDs, without blanks, of the disks that make up a block device, given its directory in sysfs."""
    if (device / "partition").exists():
        device = device.parent
    for lower in device.glob("slaves/*"):
        yield from _disk_ids(lower.resolve())
    for name in _DISK_ID_FILES:
        if words := _text(device / name, _DISK_ID_MAX).split():
            yield "".join(words)
            return


def _text(path: str | Path, size_max: int = _SIZE_MAX) -> str:
    with contextlib.suppress(OSError), open(path, errors="replace") as file:
        return file.read(size_max)
    return ""


def _hashed(word: str) -> str:
    return hashlib.blake2b(os.fsencode(word), digest_size=8, key=b"keelfs").hexdigest()


def refusal(directory: Path, remove: str = "", *, danger: str = _SERVER_DANGER) -> str:
    """Return the error message that explains why this copy is refused, and what to do.

    `remove` is the command that deletes the guard file, if a plain `rm` cannot. `danger` is a sentence about what would go
    wrong.
    """
    remove = remove or f"rm {quoted(directory.absolute() / FILE_NAME)}"
    return (
        f"{directory} is a copy of a data directory. {danger}. If it replaces the original, make sure that the original "
        f"never runs again, and then run: {remove}"
    )


def _birth_ns(fd: int) -> int:
    """Return the birth time of an open file, or 0 if the file system or the C library does not provide it."""
    buffer = ctypes.create_string_buffer(_STATX.size)
    try:
        libc.call("statx", fd, b"", _AT_EMPTY_PATH, _STATX_BTIME, buffer)
    except OSError, AttributeError:  # old versions of musl have no statx()
        return 0
    mask, seconds, nanoseconds = _STATX.unpack(buffer.raw)
    return int(seconds * 1_000_000_000 + nanoseconds) if mask & _STATX_BTIME else 0
