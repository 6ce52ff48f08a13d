"""One file of each kind that a command must cope with."""

from __future__ import annotations

import os
import socket
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Final

MIB: Final = 1 << 20
ODD: Final = os.fsdecode(b"-a [b]*\n\xff\\%2F [red]")


def sparse(path: Path) -> None:
    with path.open("wb") as file:
        file.seek(1 << 40)
        file.write(b"x")


def preallocated(path: Path) -> None:
    with path.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, 65 * MIB)
        os.pwrite(file.fileno(), b"x" * 5000, MIB)


def unix_socket(path: Path) -> None:
    directory = os.open(path.parent, os.O_PATH)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"/proc/self/fd/{directory}/{path.name}")
    os.close(directory)


KINDS: Final[dict[str, Callable[[Path], object]]] = {
    "empty": lambda path: path.touch(),
    "inline": lambda path: path.write_bytes(b"x"),
    "packed": lambda path: path.write_bytes(b"x" * 20_000),
    "large": lambda path: path.write_bytes(b"x" * 2 * MIB),
    "sparse": sparse,
    "preallocated": preallocated,
    "directory": lambda path: path.mkdir(),
    "fifo": os.mkfifo,
    "socket": unix_socket,
    "device": lambda path: os.mknod(path, stat.S_IFCHR | 0o600, os.makedev(1, 3)),
    "symlink": lambda path: path.symlink_to("inline"),
    "dangling": lambda path: path.symlink_to("nowhere"),
    "loop": lambda path: path.symlink_to("loop"),
    "hard-link": lambda path: path.hardlink_to(path.with_name("packed")),
    ODD: lambda path: path.write_bytes(b"x" * 20_000),
}
