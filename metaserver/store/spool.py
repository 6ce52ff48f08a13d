"""Copies the pairs that checkpoints write into a file, for a process that scans the state across several transactions.

A pair is appended to this *spool* file before its checkpoint is committed. So the scan and the spool together have every pair
of the last state that the scan has seen. If a pair were missing, `keelfs gc` would delete the data that it refers to, so each
record has checksums:

    length of the body   CRC32C of the body   CRC32C of these two   the body: a marshalled list of pairs
"""

from __future__ import annotations

import errno
import marshal
import os
import secrets
import struct
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

from crc32c import crc32c

from keelfs.metaserver.store.disk_space import fills_disk
from keelfs.metaserver.store.pairs import Pair

_NAME: Final = "spool"
_HEAD: Final = struct.Struct(">QI")
_CRC_BYTES: Final = 4


class Spool:
    """A file of the pairs that checkpoints write. If it is incomplete, `error` says why."""

    def __init__(self, directory: Path, prefixes: tuple[bytes, ...]) -> None:
        """Create an empty spool file. Raises OSError."""
        # The name is unique, because a running checkpoint may still write to an earlier spool.
        self.path: Final = directory / f"{_NAME}.{secrets.token_hex(8)}"
        self.error: OSError | None = None
        self._prefixes = prefixes
        self.path.touch(0o600)

    def add(self, keys: Iterable[bytes], changes: Mapping[bytes, bytes | None]) -> None:
        """Append the changed pairs with the spool's prefixes. Never raises, because the checkpoint must not fail."""
        pairs = [(key, changes[key]) for key in keys if key.startswith(self._prefixes) and changes[key] is not None]
        if not pairs or self.error is not None:
            return
        try:
            with open(os.open(self.path, os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC), "ab") as file:
                if fills_disk(self.path, file.tell()):
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
                body = marshal.dumps(pairs)
                head = _HEAD.pack(len(body), crc32c(body))
                file.write(head + crc32c(head).to_bytes(_CRC_BYTES) + body)
        except OSError as error:
            self.error = error


def read(path: Path) -> Iterator[Pair]:
    """Yield the pairs that the spool file contains when the iteration starts. Raises OSError."""
    with path.open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        while file.tell() + _HEAD.size + _CRC_BYTES <= size:
            head = file.read(_HEAD.size)
            head_crc = int.from_bytes(file.read(_CRC_BYTES))
            length, crc = _HEAD.unpack(_checked(path, head, head_crc))
            if file.tell() + length > size:
                return  # an incomplete record of a later checkpoint, which is still being written
            yield from marshal.loads(_checked(path, file.read(length), crc))


def _checked(path: Path, data: bytes, crc: int) -> bytes:
    if crc32c(data) != crc:
        raise OSError(errno.EIO, f"{path} is damaged; check the node's disk, and try again")
    return data


def remove_leftovers(directory: Path) -> None:
    """Remove the spool files of a server that was killed. Raises OSError."""
    for path in directory.glob(f"{_NAME}*"):
        path.unlink()
