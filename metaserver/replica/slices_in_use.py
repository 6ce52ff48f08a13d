"""Lists the slices that the state needs at one index, for garbage collection (docs/internals/objects.md).

`keelfs gc` deletes every slice that is missing here. If anything other than a live or saved chunk ever refers to slices,
it must be added to this list.

An unreadable state raises CorruptState, and the list is not completed.

The state is read from a view, in a worker thread, and returned in pieces; memory holds one piece at a time.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.cluster import mirror
from keelfs.core.cluster.chosen import Chosen
from keelfs.core.data import extents
from keelfs.core.errors import CorruptState
from keelfs.core.model import Inode
from keelfs.core.snapshots import history
from keelfs.metaserver.store.view import View
from keelfs.protos import admin_pb2

#: Slices per piece. A piece may exceed this by the slices of one chunk.
PIECE_SLICES: Final = 1 << 16


def pieces(view: View, *, copies: bool = False) -> Iterator[admin_pb2.SlicesInUsePiece]:
    """All pieces of the list; the last one has `end` set. With `copies`, they include sizes, and the volumes of the slices that
    a mirror's store should have. Raises StoreError when the view is closed meanwhile."""
    counter = dict(view.scan(keys.NEXT_SLICE)).get(keys.NEXT_SLICE)
    following = keys.FIRST_NUMBER[keys.NEXT_SLICE] if counter is None else codec.decode_counter(counter)
    piece = admin_pb2.SlicesInUsePiece(index=view.index, next_slice=following)
    for _, value in view.scan(keys.SLICE_LEASE):
        piece.leased.extend(number for range_ in codec.decode_ranges(value) for number in range_)
    for key, _ in view.scan(keys.DOOMED):
        piece.doomed.append(keys.number_at(key))
        if len(piece.doomed) >= PIECE_SLICES:
            yield piece
            piece = admin_pb2.SlicesInUsePiece(index=view.index, next_slice=following)
    at = mirror.find(view) if copies else None
    if at is not None:
        piece.source_index, piece.source_ns = at.index, at.now_ns
    wanted = Chosen(view, at.store.only if at is not None and at.store is not None else ())
    ino = volume = 0
    for key, value in chain(view.scan(keys.CHUNK), view.scan(keys.VERSION)):
        found = [one for one in extents.slices(history.chunk_of(key, value) or extents.EMPTY) if not one.inline]
        piece.used.extend([one.slice for one in found])
        if copies and found:
            if keys.number_at(key) != ino:
                ino = keys.number_at(key)
                inode = _inode(view, ino, wanted)
                volume = inode.volume if wanted.has(inode) else 0
            piece.sizes.extend([one.size for one in found])
            piece.volumes.extend([volume] * len(found))
        if len(piece.used) >= PIECE_SLICES:
            yield piece
            piece = admin_pb2.SlicesInUsePiece(index=view.index, next_slice=following)
    piece.end = True
    yield piece


def _inode(view: View, ino: int, wanted: Chosen) -> Inode:
    value = view.get(keys.inode(ino))
    inode = wanted.saved_inode(ino) if value is None else codec.decode_inode(ino, value)
    if inode is None:
        raise CorruptState(f"inode {ino} has chunks and is not there")
    return inode
