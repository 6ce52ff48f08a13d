"""Runs one scan, and writes each ScanPiece with a length prefix.

python -m keelfs.metaserver.scans STATE_DIRECTORY ORDER_HEX
"""

from __future__ import annotations

import errno
import gc
import resource
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

from keelfs.core.errors import FsError
from keelfs.metaserver.replica import state_reader
from keelfs.metaserver.scans import reports
from keelfs.metaserver.store.lmdb_store import LmdbStore
from keelfs.protos import scan_pb2

_MEMORY_BYTES_MAX: Final = 1 << 30


def _output(order: scan_pb2.ScanOrder, store: LmdbStore) -> Iterator[bytes]:
    try:
        for piece in reports.pieces(store, order):
            yield state_reader.framed(piece.SerializeToString())
    except MemoryError:
        raise FsError(errno.ENOMEM, "it needs more than 1 GiB of memory; choose a subdirectory") from None


if __name__ == "__main__":
    gc.disable()  # a scan creates millions of tuples, and no cycles
    if not 0 <= resource.getrlimit(resource.RLIMIT_DATA)[0] <= _MEMORY_BYTES_MAX:
        resource.setrlimit(resource.RLIMIT_DATA, (_MEMORY_BYTES_MAX, _MEMORY_BYTES_MAX))
    sys.exit(state_reader.main(Path(sys.argv[1]), partial(_output, scan_pb2.ScanOrder.FromString(bytes.fromhex(sys.argv[2])))))
