"""The state as LMDB copies it: what state images contain. No Python code runs for a key of the file.

    SEPARATOR   the compacted data file of a checkpoint, in whole pages   SEPARATOR   the changes since that checkpoint

Each separator is a chunk of its own, and no stream of pairs (state_stream.py) begins like it. The changes are such a stream.
Its values are empty for a deleted key, and otherwise have one more byte in front.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import takewhile
from typing import Final

from keelfs.metaserver.store import state_stream
from keelfs.metaserver.store.overlay import Change

SEPARATOR: Final = b"\xff\xffLMDB"

_PIECE_BYTES: Final = 1 << 20


def encode(file: Iterable[bytes], changes: Iterable[Change]) -> Iterator[bytes]:
    """Encode an LMDB file and the changes on top of it, which are in key order, as chunks."""
    yield SEPARATOR
    yield from file
    yield SEPARATOR
    yield from state_stream.encode((key, b"" if value is None else b"=" + value) for key, value in changes)


def decode(rest: Iterator[bytes]) -> tuple[Iterator[bytes], Iterator[list[Change]]]:
    """The file and the changes, from the chunks after the first separator. Read them in this order. Raises ValueError then."""
    changes = ([(key, value[1:] if value else None) for key, value in run] for run in state_stream.decode(rest))
    return takewhile(SEPARATOR.__ne__, rest), changes


class CopyPipe:
    """Turns what a blocking call writes to a descriptor into pieces. It is a socket, because any thread can shut that down."""

    def __init__(self) -> None:
        self._reading, self._writing = socket.socketpair()
        self._lock = threading.Lock()  # `shut` must not meet a descriptor that was closed and reused

    def pieces(self, write: Callable[[int], None]) -> Generator[bytes, None, None]:
        """Run `write` in another thread; once. Raises what it raises."""
        with self._reading, self._reading.makefile("rb") as file, ThreadPoolExecutor(1, "copy") as thread:
            written = thread.submit(self._write, write)
            try:
                while piece := file.read(_PIECE_BYTES):
                    yield piece
                written.result()
            finally:
                self.shut()

    def _write(self, write: Callable[[int], None]) -> None:
        try:
            write(self._writing.fileno())
        finally:
            with self._lock:
                self._writing.close()

    def shut(self) -> None:
        """Make further writes fail, also one that waits. Thread-safe."""
        with self._lock, suppress(OSError):
            self._writing.shutdown(socket.SHUT_WR)
