"""Lists the slices that the state needs at one index, for garbage collection (docs/internals/objects.md).

`keelfs gc` deletes every slice that is missing here. If anything other than a live or saved chunk ever refers to slices,
it must be added to this list.

An unreadable state raises CorruptState, and the list is not completed.

A separate process reads the last checkpoint, as for a dump (dumper.py). It writes each piece after its length as u32:

    python -m keelfs.metaserver.replica.slices_in_use STATE_DIRECTORY copies|SPOOL
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final

from keelfs.core import codec, keys, quarantine
from keelfs.core.cluster import mirror, moves
from keelfs.core.cluster.chosen import Chosen
from keelfs.core.data import extents
from keelfs.core.errors import CorruptState
from keelfs.core.numbers import counter
from keelfs.core.paging import Paged
from keelfs.core.snapshots import history
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.replica import state_reader
from keelfs.metaserver.store import spool
from keelfs.metaserver.store.lmdb_store import LmdbStore
from keelfs.metaserver.store.pairs import Pair
from keelfs.protos import admin_pb2

#: Keys and slices per piece. A piece may exceed this by the slices of one chunk. An empty one shows that the scan goes on.
PIECE_ITEMS: Final = 1 << 16
#: The prefixes of the keys that can refer to slices.
OWNERS: Final = (keys.CHUNK, keys.VERSION)

_RENEW_KEYS: Final = 4096


def pieces(
    view: ReadTxn, index: int, *, copies: bool = False, owners: Iterable[Pair] | None = None
) -> Iterator[admin_pb2.SlicesInUsePiece]:
    """All pieces of the list; the last one has `end` set. With `copies`, they include sizes, and the volumes of the slices that
    a mirror's store should have. `owners`: the pairs of OWNERS, if reading them moves `view` on. The allocations and the delete
    queue are read after them, so that all are of its last state. Raises CorruptState, StoreError."""
    following, next_ino = (counter(view, key) for key in (keys.NEXT_SLICE, keys.NEXT_INO))
    begin = partial(admin_pb2.SlicesInUsePiece, index=index, next_slice=following, next_ino=next_ino)
    piece = begin()
    at = mirror.find(view) if copies else None
    if at is not None:
        piece.source_index, piece.source_ns = at.index, at.now_ns
    wanted = Chosen(view, at.store.only if at is not None and at.store is not None else ())
    away = moves.incomplete(view)
    ino = volume = items = 0
    for key, value in _owners(view) if owners is None else owners:
        items += 1
        chunk = history.chunk_of(key, value)
        for number, size in extents.in_objects(extents.EMPTY if chunk is None else chunk):
            piece.used.append(number)
            items += 1
            if copies:
                if keys.number_at(key) != ino:
                    ino = keys.number_at(key)
                    volume = _volume(view, ino, wanted, away)
                piece.sizes.append(size)
                piece.volumes.append(volume)
        if items >= PIECE_ITEMS:
            piece.ino = keys.number_at(key)
            yield piece
            piece, items = begin(), 0
    for _, value in view.scan(keys.SLICE_ALLOCATION):
        piece.allocated.extend(number for range_ in codec.decode_ranges(value) for number in range_)
    for key, _ in view.scan(keys.DELETE_QUEUE):
        piece.pending_deletions.append(keys.number_at(key))
        if len(piece.pending_deletions) >= PIECE_ITEMS:
            yield piece
            piece = begin()
    piece.end = True
    yield piece


def _owners(view: ReadTxn) -> Iterator[Pair]:
    return chain.from_iterable(view.scan(prefix) for prefix in OWNERS)


def moving_on(store: LmdbStore, written: Path) -> Iterator[Pair]:
    """All pairs of OWNERS in the state that `store` has at the end, and older and newer ones. It keeps no transaction for long,
    which would let the file grow. So a slice may move to a key that the scan has passed; the spool `written` has that key."""
    for count, pair in enumerate(_owners(Paged(store)), 1):
        yield pair
        if not count % _RENEW_KEYS:
            store.renew()
    yield from spool.read(written)


def _volume(view: ReadTxn, ino: int, wanted: Chosen, away: list[int]) -> int:
    """The volume of a file; 0 if its data is not copied. `away`: the volumes that have only a part of their keys here."""
    value = view.get(keys.inode(ino))
    inode = wanted.saved_inode(ino) if value is None else codec.decode_inode(ino, value)
    if inode is None and not away:
        raise CorruptState(f"inode {ino} has chunks and is not there")
    return inode.volume if inode is not None and inode.volume not in away and wanted.has(inode) else 0


def _require_no_quarantine(view: ReadTxn) -> None:
    for volume, held in quarantine.all_quarantines(view):
        raise CorruptState(quarantine.text(volume, held))


def _output(how: str, store: LmdbStore) -> Iterator[bytes]:
    _require_no_quarantine(store)
    copies = how == "copies"  # a mirror reports the index up to which it has all data, so it needs exactly one state
    for piece in pieces(store, store.index, copies=copies, owners=None if copies else moving_on(store, Path(how))):
        _require_no_quarantine(store)
        yield state_reader.framed(piece.SerializeToString())


if __name__ == "__main__":
    sys.exit(state_reader.main(Path(sys.argv[1]), partial(_output, sys.argv[2])))
