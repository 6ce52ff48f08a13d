"""The dump process: reads the last checkpoint of a node's state while the server runs, and writes the dump to stdout.

It is a separate process because a walk over millions of inodes inside the server would block the interpreter for everything
else. It needs nothing from the server: LMDB allows other processes to read, and a read transaction sees the state of one log
index, regardless of later writes. LMDB cannot reuse the pages of that state until the process ends, so the server limits its
lifetime.

    python -m keelfs.metaserver.replica.dumper STATE_DIRECTORY VOLUME PATH_HEX CLUSTER_ID BACKUP_HEX

Exit status 0 means that the dump is complete. Otherwise one line on stderr gives the reason.
"""

from __future__ import annotations

import os
import sys
import time
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from keelfs.base.exit_codes import ExitCode
from keelfs.core import machine, reads
from keelfs.core.cluster import succession
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.snapshots import catalog
from keelfs.core.snapshots.view import SnapshotView
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.replica import backup_state, tree_dump
from keelfs.metaserver.store.errors import StoreError
from keelfs.metaserver.store.lmdb_store import LmdbStore

_NICER: Final = 5


def dump(state: Path, name: str, path: bytes, cluster_id: str, backup: str = "") -> Iterator[bytes]:
    """The dump of a volume, or of the tree at `path` in it; with `backup`, as the snapshot of that backup has it. Raises
    FsError, StoreError, CorruptState, ValueError."""
    store = LmdbStore.open(state, create=False, readonly=True)
    try:
        machine.require_format(store)
        volume = reads.volume_by_name(store, name)
        txn: ReadTxn = store
        index = store.index
        if backup:
            if (snapshot := backup_state.snapshot_of(store, volume, backup)) is None:
                raise ValueError(f"backup {backup} has no snapshot")
            txn, index = SnapshotView(store, snapshot), snapshot.version - succession.versions_ahead(store)
        root = reads.resolve(txn, volume.root, path)
        about = tree_dump.header(store, volume, root, path=path, index=index, cluster_id=cluster_id, dump=uuid.uuid4().hex)
        about.now_ns = time.time_ns()
        if backup:  # its inodes either still exist, or are saved under one of the volume's snapshots
            about.nodes_max += catalog.saved_inodes(store, volume.id)
        yield from tree_dump.file_of(txn, about, root)
    finally:
        store.close()


def main(argv: Sequence[str]) -> int:
    """Run the dump with the arguments described in the module docstring."""
    state, name, path, cluster_id, backup = argv
    os.nice(_NICER)
    try:
        with open(1, "wb", buffering=1 << 20) as out:
            for piece in dump(Path(state), name, bytes.fromhex(path), cluster_id, bytes.fromhex(backup).decode()):
                out.write(piece)
    except BrokenPipeError:
        return ExitCode.FAILURE  # the reader is gone
    except (FsError, StoreError, CorruptState, ValueError, OSError) as error:
        print(f"{type(error).__name__}: {error}", file=sys.stderr)
        return ExitCode.FAILURE
    return ExitCode.OK


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
