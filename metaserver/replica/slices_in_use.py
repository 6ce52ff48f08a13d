"""Lists the slices that the state needs at one index, for garbage collection (docs/internals/objects.md).

`keelfs gc` deletes every slice that is missing here. If anything other than a live or saved chunk ever refers to slices,
it must be added to this list.

An unreadable state raises CorruptState, and the list is not completed.

A separate process reads the last checkpoint, as for a dump (dumper.py). It writes each piece after its length as u32:

    python -m keelfs.metaserver.replica.slices_in_use STATE_DIRECTORY [copies]
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import closing
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final

from keelfs.core import codec, keys, quarantine
from keelfs.core.cluster import mirror
from keelfs.core.cluster.chosen import Chosen
from keelfs.core.data import extents
from keelfs.core.errors import CorruptState
from keelfs.core.model import Inode
from keelfs.core.snapshots import history
from keelfs.core.tree.inode_creation import counter
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.replica import state_reader
from keelfs.protos import admin_pb2

#: Keys and slices per piece. A piece may exceed this by the slices of one chunk. An empty one shows that the scan goes on.
PIECE_ITEMS: Final = 1 << 16
LENGTH_BYTES: Final = 4


def pieces(view: ReadTxn, index: int, *, copies: bool = False) -> Iterator[admin_pb2.SlicesInUsePiece]:
    """All pieces of the list; the last one has `end` set. With `copies`, they include sizes, and the volumes of the slices that
    a mirror's store should have. Raises CorruptState, StoreError."""
    following, next_ino = (counter(view, key) for key in (keys.NEXT_SLICE, keys.NEXT_INO))
    begin = partial(admin_pb2.SlicesInUsePiece, index=index, next_slice=following, next_ino=next_ino)
    piece = begin()
    for _, value in view.scan(keys.SLICE_LEASE):
        piece.leased.extend(number for range_ in codec.decode_ranges(value) for number in range_)
    for key, _ in view.scan(keys.DOOMED):
        piece.doomed.append(keys.number_at(key))
        if len(piece.doomed) >= PIECE_ITEMS:
            yield piece
            piece = begin()
    at = mirror.find(view) if copies else None
    if at is not None:
        piece.source_index, piece.source_ns = at.index, at.now_ns
    wanted = Chosen(view, at.store.only if at is not None and at.store is not None else ())
    ino = volume = items = 0
    saved = ((key, history.chunk_of(key, value) or extents.EMPTY) for key, value in view.scan(keys.VERSION))
    for key, chunk in chain(view.scan(keys.CHUNK), saved):
        items += 1
        for number, size in extents.in_objects(chunk):
            piece.used.append(number)
            items += 1
            if copies:
                if keys.number_at(key) != ino:
                    ino = keys.number_at(key)
                    inode = _inode(view, ino, wanted)
                    volume = inode.volume if wanted.has(inode) else 0
                piece.sizes.append(size)
                piece.volumes.append(volume)
        if items >= PIECE_ITEMS:
            piece.ino = keys.number_at(key)
            yield piece
            piece, items = begin(), 0
    piece.end = True
    yield piece


def _inode(view: ReadTxn, ino: int, wanted: Chosen) -> Inode:
    value = view.get(keys.inode(ino))
    inode = wanted.saved_inode(ino) if value is None else codec.decode_inode(ino, value)
    if inode is None:
        raise CorruptState(f"inode {ino} has chunks and is not there")
    return inode


def _output(argv: Sequence[str]) -> Iterator[bytes]:
    with closing(state_reader.opened(Path(argv[0]))) as store:
        for volume, held in quarantine.all_quarantines(store):
            raise CorruptState(quarantine.text(volume, held))
        for piece in pieces(store, store.index, copies="copies" in argv[1:]):
            data = piece.SerializeToString()
            yield len(data).to_bytes(LENGTH_BYTES) + data


if __name__ == "__main__":
    sys.exit(state_reader.main(_output(sys.argv[1:])))
