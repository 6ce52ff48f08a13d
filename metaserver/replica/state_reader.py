"""The frame of a process that reads the last checkpoint of a running node, and writes its result to stdout.

Exit status 0 means that the result is complete. Otherwise one line on stderr gives the class of the error, and its text.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from keelfs.base.exit_codes import ExitCode
from keelfs.core.errors import CorruptState, FsError
from keelfs.metaserver.store.errors import StoreError
from keelfs.metaserver.store.lmdb_store import LmdbStore

_NICER: Final = 5


def opened(state: Path) -> LmdbStore:
    """Raises StoreError."""
    return LmdbStore.open(state, create=False, readonly=True, readahead=True)


def main(output: Iterator[bytes]) -> int:
    """Write each piece at once, because the server ends a process that is silent for long."""
    os.nice(_NICER)
    try:
        with open(1, "wb") as out:
            for piece in output:
                out.write(piece)
                out.flush()
    except BrokenPipeError:
        return ExitCode.FAILURE  # the reader is gone
    except (FsError, StoreError, CorruptState, ValueError, OSError) as error:
        print(f"{type(error).__name__}: {error}", file=sys.stderr)
        return ExitCode.FAILURE
    return ExitCode.OK
