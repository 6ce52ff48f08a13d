"""File contents with a marker, and a search for it on the disk."""

from __future__ import annotations

import contextlib
import os
import random
from pathlib import Path

MARKER = b"marker-7f3a9c1e-plaintext"


def marked(size: int) -> bytes:
    """Return `size` bytes with repeated markers. The rest is random, so compression leaves the marker readable."""
    noise = random.Random(size)
    return b"".join(MARKER + noise.randbytes(1000) for _ in range(size // 1000 + 1))[:size]


def any_file_contains(top: Path, needle: bytes) -> bool:
    """Whether a file below `top` has these bytes. Skips holes: the takeover records and the state are sparse."""
    for path in [top] if top.is_file() else [Path(folder, name) for folder, _, names in os.walk(top) for name in names]:
        with contextlib.suppress(OSError), open(path, "rb", buffering=0) as file:  # a socket, removed, or no more data
            end = 0
            while True:
                start = file.seek(end, os.SEEK_DATA)
                end = file.seek(start, os.SEEK_HOLE)
                if needle in os.pread(file.fileno(), end - start, start):
                    return True
    return False
