"""A file that gets the pairs which checkpoints write, for a process that scans the state without keeping one transaction.

A pair is in the file before its checkpoint is committed. So the scan and the file together have every pair of the last state
that the scan has seen.
"""

from __future__ import annotations

import errno
import marshal
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from keelfs.metaserver.store.pairs import Pair
from keelfs.metaserver.store.room import fills_disk


class Spool:
    """`error` says why the file is incomplete."""

    def __init__(self, path: Path, prefixes: tuple[bytes, ...]) -> None:
        """Raises OSError."""
        self.path: Final = path
        self.error: OSError | None = None
        self._prefixes = prefixes
        path.unlink(missing_ok=True)
        path.touch(0o600)

    def add(self, keys: Iterable[bytes], changes: Mapping[bytes, bytes | None]) -> None:
        """Raises nothing, because the checkpoint must go on."""
        pairs = [(key, changes[key]) for key in keys if key.startswith(self._prefixes) and changes[key] is not None]
        if not pairs or self.error is not None:
            return
        try:
            with open(os.open(self.path, os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC), "ab") as file:
                if fills_disk(self.path, file.tell()):
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
                file.write(marshal.dumps(pairs))
        except OSError as error:
            self.error = error


def read(path: Path) -> Iterator[Pair]:
    """What the file has at the first call, and perhaps more. Raises OSError."""
    with path.open("rb") as file, suppress(EOFError):  # a later checkpoint is being written
        size = os.fstat(file.fileno()).st_size
        while file.tell() < size:
            yield from marshal.load(file)
