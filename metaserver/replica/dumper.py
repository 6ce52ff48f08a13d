"""The dump process: reads the last checkpoint of a node's state while the server runs, and writes the dump to stdout.

It is a separate process because a walk over millions of inodes inside the server would block the interpreter for everything
else. It needs nothing from the server: LMDB allows other processes to read, and a read transaction sees the state of one log
index, regardless of later writes. But LMDB cannot reuse pages while that transaction is open. So the dump of a snapshot renews
its transaction after each batch, which is safe because a snapshot never changes. A dump without a snapshot must keep one
transaction.

    python -m keelfs.metaserver.replica.dumper STATE_DIRECTORY VOLUME PATH_HEX CLUSTER_ID SNAPSHOT_NUMBER
"""

from __future__ import annotations

import sys
import time
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path

from keelfs.core import keys, machine, reads
from keelfs.core.cluster import succession
from keelfs.core.inode.protection import Losses
from keelfs.core.model import Ino
from keelfs.core.paging import Paged
from keelfs.core.snapshots import catalog
from keelfs.core.snapshots.view import SnapshotView
from keelfs.core.tree import barriers, trash
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.replica import state_reader, tree_dump
from keelfs.metaserver.store.lmdb_store import LmdbStore


def dump(store: LmdbStore, name: str, path: bytes, cluster_id: str, number: int = 0) -> Iterator[bytes]:
    """Yield the dump of the volume `name`, or of the tree at `path` in it.

    A nonzero `number` selects a snapshot to dump. The snapshot must have been taken of the volume's root or of the tree at
    `path`. Raises FsError, StoreError, CorruptState, ValueError.
    """
    machine.require_format(store)
    volume = reads.volume_by_name(store, name)
    txn: ReadTxn = store
    index, top, subpath = store.index, volume.root, path
    if number:
        if (snapshot := catalog.by_number(store, volume.id, number)) is None:
            raise ValueError("the snapshot was deleted before the dump began; try again")
        txn = Paged(SnapshotView(store, snapshot))
        index = max(snapshot.version - succession.versions_ahead(store), 0)
        if snapshot.directory != top:
            top, subpath = Ino(snapshot.directory), b""
    root = reads.resolve(txn, top, subpath)
    header = tree_dump.header(store, volume, root, path=path, index=index, cluster_id=cluster_id, dump=uuid.uuid4().hex)
    header.now_ns = time.time_ns()
    # The snapshot may contain inodes that have been removed since. Those are saved under one of the volume's snapshots, so add
    # all saved inodes to the upper bound.
    if number:
        header.nodes_max += catalog.saved_inodes(store, volume.id)
    ancestors = list(trash.walk_up(store, root.parent, volume.root)) if root.parent else []
    permissions = barriers.permissions_of(txn, root)
    confined = permissions.copied_by(0, barriers.between(store, ancestors, (), 0))
    losses = Losses().add(permissions.lost_in(confined), b"the volume's root")
    for directory in ancestors:
        if directory is not None and directory.nlink:
            losses.add(barriers.settings_of(store, directory), b"a directory above the dumped one")
    header.warnings.extend(losses.lines())
    pieces = tree_dump.file_of(txn, header, root, confined)
    # Do not renew the transaction before the first batch, because the ACLs of `root` could have different numbers afterwards.
    yield next(pieces)
    for piece in pieces:
        yield piece
        if number:
            store.renew_if_present(keys.snapshot_age(volume.id, catalog.ANYWHERE, 0, number))


def main(argv: Sequence[str]) -> int:
    """Run the dump with the arguments described in the module docstring."""
    state, name, path, cluster_id, number = argv
    return state_reader.main(Path(state), lambda store: dump(store, name, bytes.fromhex(path), cluster_id, int(number)))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
