"""What a request will read of the state, so that its pages can be prefetched (store/prefetcher.py).

A request that is missing here, or reads more than its row, still gets the right answer. But it may stop the event loop.
Nothing has checked these requests yet, so each row bounds its own work.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final

from keelfs.core import footprint, keys, name_order, reads
from keelfs.core.data import digests
from keelfs.core.declaration import Depends
from keelfs.core.entry import ROOT
from keelfs.core.lifecycle.uses import UseMap
from keelfs.core.model import NAME_MAX
from keelfs.core.operations import requests_with
from keelfs.core.snapshots.namespace import WithSnapshots
from keelfs.core.space import quotas
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.lease import records
from keelfs.metaserver.serving.listing_pages import files_with_chunks, first_chunk
from keelfs.metaserver.serving.queries import CHUNKS_MAX, page_limit
from keelfs.metaserver.session.streams import Stream
from keelfs.metaserver.store.prefetcher import Prefetcher
from keelfs.metaserver.store.residency import KNOWN_S
from keelfs.protocol import wire
from keelfs.protos import meta_pb2 as pb

_LEVELS_MAX: Final = 32
_LISTED_MAX: Final = 4096


def _above(txn: ReadTxn, directory: int) -> None:
    list(islice(quotas.above(txn, directory), _LEVELS_MAX))


def _lookup(txn: ReadTxn, _: Stream, m: pb.Lookup) -> None:
    footprint.find(txn, m.parent)
    inode = reads.lookup(txn, m.parent, m.name)
    if m.first_chunk and files_with_chunks(txn, m.parent, [inode]):
        first_chunk(txn, inode)


def _readdir(txn: WithSnapshots, stream: Stream, m: pb.ReadDir) -> None:
    if m.HasField("from_name"):
        name_order.page(txn, *reads.listable(txn, m.ino, ROOT), m.from_name, page_limit(stream, m), m.attrs)
        return
    for entry in reads.readdir(txn, m.ino, m.after, page_limit(stream, m), m.attrs).entries:
        if m.first_chunks and entry.inode is not None and entry.inode.is_reg:
            first_chunk(txn, entry.inode)


def _open(txn: ReadTxn, _: Stream, m: pb.Open) -> None:
    inode = reads.getattr(txn, m.ino)
    if m.want_slices and inode.is_reg:
        reads.read_slices(txn, m.ino, 0, 1)
    _above(txn, inode.parent)


def _acquire_lease(txn: ReadTxn, _: Stream, m: pb.AcquireLease) -> None:
    records.collect(txn, reads.getattr(txn, m.ino), min(m.entries_max, footprint.WHOLE_ENTRIES_MAX), lambda _: True)


def _load_entries(txn: ReadTxn, _: Stream, m: pb.LoadEntries) -> None:
    records.load(txn, m.ino, m.name, min(m.entries_max, footprint.WHOLE_ENTRIES_MAX), lambda _: True)
    if m.HasField("list_after"):
        records.names_after(txn, m.ino, m.list_after)


def _note_reads(txn: ReadTxn, stream: Stream, m: pb.NoteReads) -> None:
    UseMap(txn, stream.volume).unrecorded(m.used[: wire.READS_MAX], 0)


def _change(kind: str, txn: ReadTxn, _: Stream, m: Any) -> None:
    """The usual reads of a change. The applier prefetches any others, but then later changes and reads wait too."""
    for parent, name in footprint.names(kind, m):
        txn.get(keys.dentry(parent, name[:NAME_MAX]))
    named: list[int] = [entry.ino for entry in footprint.entries(txn, kind, m)]
    for inode in footprint.find_all(txn, footprint.parents(kind, m) + footprint.inodes(kind, m) + named):
        if inode.is_reg and inode.allocated:
            next(txn.scan(keys.chunks(inode.ino)), None)
        _above(txn, inode.ino if inode.is_dir else inode.parent)


_Row = Callable[[WithSnapshots, Stream, Any], object]

#: Other requests of the stream may overtake these.
READS: Final[dict[str, _Row]] = {
    "lookup": _lookup,
    "readdir": _readdir,
    "open": _open,
    **dict.fromkeys(("getattr", "access", "statfs"), lambda txn, _, m: reads.getattr(txn, m.ino)),
    "readlink": lambda txn, _, m: reads.readlink(txn, m.ino),
    "read_slices": lambda txn, _, m: reads.read_slices(txn, m.ino, m.first_chunk, min(m.chunks, CHUNKS_MAX)),
    "read_digests": lambda txn, _, m: digests.around(txn, reads.getattr(txn, m.ino).ino, m.chunk, m.slice),
    "getxattr": lambda txn, _, m: reads.getxattr(txn, m.ino, m.name),
    "listxattr": lambda txn, _, m: reads.listxattr(txn, m.ino),
    "resolve": lambda txn, _, m: reads.resolve(txn, m.start, m.path[: wire.PATH_BYTES_MAX]),
}
assert requests_with(Depends.INODE) <= READS.keys(), "without a row, a read would block the event loop on a cold page"
_ROWS: Final[dict[str, _Row]] = {
    **{kind: partial(_change, kind) for kind in footprint.FIELDS},
    "acquire_lease": _acquire_lease,
    "load_entries": _load_entries,
    "rotate_lease": READS["getattr"],
    "note_reads": _note_reads,
    **READS,
}


def _read(stream: Stream, raw: bytes, txn: ReadTxn) -> None:
    request = wire.decode_request(raw)
    if (kind := request.WhichOneof("op") or "") in _ROWS:
        _ROWS[kind](WithSnapshots(txn), stream, getattr(request, kind))


def _listing_of(stream: Stream, request: pb.Request) -> int:
    """The cache key of a listing. It includes the subtree, so timing leaks nothing between tenants."""
    return hash((stream.volume, stream.guard and stream.guard.subtree.top, request.readdir.SerializeToString()))


class ColdRequests:
    """Prefetches the pages that requests will read. `txn` is the store as the queries read it."""

    def __init__(self, prefetcher: Prefetcher, txn: WithSnapshots) -> None:
        self.prefetcher: Final = prefetcher
        self._txn = txn
        self._listed: dict[int, float] = {}  # hashes of listings that were in memory, and until when that counts
        self._listing: dict[int, asyncio.Future[None]] = {}  # the prefetches of listings that are under way, by their hashes

    def would_block(self, stream: Stream, request: pb.Request, kind: str) -> bool:
        if (row := _ROWS.get(kind)) is None:
            return False

        def read() -> None:
            # Whether a request waits must tell nothing about names outside its grant.
            if stream.guard is None or stream.guard.allows(request, kind):
                row(self._txn, stream, getattr(request, kind))

        if kind != "readdir":
            return self.prefetcher.would_block(read)
        # Thousands of mounts share one encoded page (listing_pages.py), so they must share this work too.
        listing = _listing_of(stream, request)
        if time.monotonic() < self._listed.get(listing, 0):
            return False
        if listing in self._listing or self.prefetcher.would_block(read):
            return True
        self._note_listed(listing)
        return False

    def _note_listed(self, listing: int) -> None:
        if len(self._listed) >= _LISTED_MAX:
            self._listed.clear()
        self._listed[listing] = time.monotonic() + KNOWN_S

    def prefetch_read(self, stream: Stream, request: pb.Request, raw: bytes) -> asyncio.Future[None]:
        """Like `prefetch`, for one of READS. Equal listings share one."""
        if not request.HasField("readdir"):
            return self.prefetch(stream, [raw])
        if (listing := _listing_of(stream, request)) not in self._listing:
            self._listing[listing] = done = self.prefetch(stream, [raw])
            done.add_done_callback(lambda _: self._prefetched(listing))
        return self._listing[listing]

    def _prefetched(self, listing: int) -> None:
        del self._listing[listing]
        self._note_listed(listing)

    def prefetch(self, stream: Stream, requests: Sequence[bytes]) -> asyncio.Future[None]:
        """Prefetch the pages that these requests need. `would_block` must have held for one of them."""
        return self.prefetcher.prefetch(stream.lane.share, [partial(_read, stream, raw) for raw in requests], stream)
