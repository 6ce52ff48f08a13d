"""Shared code for child processes that read the last checkpoint of a running node, and write their result to stdout.

Exit status 0 means that the result is complete. Otherwise one line on stderr gives the class of the error, and its text.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

from keelfs.base.exit_codes import ExitCode
from keelfs.core.errors import CorruptState, FsError
from keelfs.metaserver.store.disk_space import fills_disk
from keelfs.metaserver.store.errors import StoreError
from keelfs.metaserver.store.lmdb_store import LmdbStore

# High enough that the server seldom waits for this process, and low enough that a busy node still finishes a dump.
_NICENESS: Final = 10
_POLL_S: Final = 0.5
_LENGTH_BYTES: Final = 4


def main(state: Path, output: Callable[[LmdbStore], Iterator[bytes]]) -> int:
    """Open the state read-only, write the pieces from `output` to stdout, and return the exit code.

    Each piece is flushed immediately, because the server kills a process that is silent for too long.
    """
    os.nice(_NICENESS)
    try:
        with closing(LmdbStore.open(state, create=False, readonly=True, readahead=True)) as store, open(1, "wb") as out:
            threading.Thread(target=_exit_before_disk_fills, args=(store, store.data_path.stat().st_size), daemon=True).start()
            for piece in output(store):
                out.write(piece)
                out.flush()
    except BrokenPipeError:
        return ExitCode.FAILURE  # the reader is gone
    except (FsError, StoreError, CorruptState, ValueError, OSError) as error:
        print(f"{type(error).__name__}: {error}", file=sys.stderr)
        return ExitCode.FAILURE
    return ExitCode.OK


def framed(message: bytes) -> bytes:
    """Return the message with a length prefix."""
    return len(message).to_bytes(_LENGTH_BYTES) + message


def take_frames(buffer: bytearray) -> Iterator[bytes]:
    """Remove the complete messages from a buffer of the process's output, and yield them."""
    while len(buffer) >= (end := _LENGTH_BYTES + int.from_bytes(buffer[:_LENGTH_BYTES])):
        yield bytes(buffer[_LENGTH_BYTES:end])
        del buffer[:end]


def _exit_before_disk_fills(store: LmdbStore, initial_bytes: int) -> None:
    """Exit the process if the LMDB file, which grows while a read transaction is open, is about to fill the disk.

    This runs in its own thread, because the main thread may be blocked.
    """
    index = store.index
    while True:
        size = store.data_path.stat().st_size
        if index != store.index:
            index, initial_bytes = store.index, size
        if fills_disk(store.data_path, size - initial_bytes):
            os.write(2, b"StoreFull: the node's disk fills up while this reads the state; add space, or write less meanwhile\n")
            os._exit(ExitCode.FAILURE)
        time.sleep(_POLL_S)
