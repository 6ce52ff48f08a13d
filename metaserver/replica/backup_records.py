"""The contents of a backup that has a snapshot: the keys of the state that a dump reads, or those that differ from an earlier
backup, its *base*. A restore applies them in order, and dumps the result (keelfs/admin/backup/merging.py).

Two snapshots read different values of a key only if a version is saved under a snapshot between them, and those versions are
listed. New entries are the exception; their cookies show them. So the work is in proportion to the changes.

A full backup can resume at a *position*: the entries that lead from the root to the one in progress, each as its directory
and its cookie. It then repeats the records of those entries, which is harmless.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from functools import lru_cache
from itertools import chain, takewhile
from typing import Final

from keelfs.core import codec, keys, reads
from keelfs.core.data import extents
from keelfs.core.errors import CorruptState
from keelfs.core.inode import ancestors
from keelfs.core.model import Inode
from keelfs.core.paging import Paged
from keelfs.core.snapshots import catalog, history
from keelfs.core.snapshots.catalog import LEFT_OUT, Scope, Snapshot
from keelfs.core.snapshots.view import SnapshotView
from keelfs.core.space import quotas
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.replica import backup_state
from keelfs.protos import dump_frames
from keelfs.protos.dump_pb2 import End, Header, Records

#: The fields of dump_pb2.Record. A tuple is several times as fast.
_Record = tuple[bytes, bytes | None, bool]

_BATCH_BYTES: Final = 256 << 10
_LEVEL: Final = struct.Struct(">QQ")
_LEVELS_MAX: Final = 256  # of a position. A walk that resumes repeats the whole tree below the last one
#: The other keys that snapshots keep follow from these.
_DUMPED: Final = keys.INODE + keys.LISTING + keys.CHUNK + keys.XATTR + keys.TREE


def file_of(txn: ReadTxn, about: Header, snapshot: Snapshot, since: str, position: bytes = b"") -> Iterator[bytes]:
    """The backup, in pieces: an increment of the backup `since` if possible, or else a full one. Completes `about`. `txn` has
    the present state, and may advance between two pieces. With `position`, the backup `since` was interrupted there, and its
    remaining records come first. Raises CorruptState, ValueError."""
    base = backup_state.snapshot_of(txn, reads.volume(txn, snapshot.volume), since) if since else None
    if base is None or not catalog.head(txn, base.volume, catalog.ANYWHERE).untracked < base.version < snapshot.version:
        base, since, position = None, "", b""
    about.base, about.position, about.root = since, position, snapshot.directory
    full = _Walk(txn, base or snapshot, None, position)
    rest = full.records() if base is None or position else ()
    changes = _Walk(txn, snapshot, base).records() if base is not None else ()
    writer, batch, size, count = dump_frames.FrameWriter(), Records(), 0, 1
    yield writer.start(dump_frames.OF_RECORDS) + writer.frame(dump_frames.HEADER, about.SerializeToString())
    add = batch.records.add
    for key, value, is_prefix in chain(rest, changes):
        if size >= _BATCH_BYTES:
            batch.position = full.position()
            yield writer.frame(dump_frames.BATCH, batch.SerializeToString())
            batch, size, count = Records(), 0, count + 1
            add = batch.records.add
        add(key=key, value=value, is_prefix=is_prefix)
        size += len(key) + len(value or b"")
    yield writer.frame(dump_frames.BATCH, batch.SerializeToString())
    used = quotas.of_directory(SnapshotView(txn, snapshot), snapshot.directory)
    if base is not None and not SnapshotView(txn, base).exists():
        raise ValueError(f"backup {since} was deleted while the next one was made")
    end = End(batches=count, bytes=used.bytes, files=used.files, directories=used.dirs + 1)
    yield writer.frame(dump_frames.END, end.SerializeToString())


class _Walk:
    """Yields the records. Only the inode key of a removed inode is emptied. Its other keys stay, unless it comes back."""

    def __init__(self, txn: ReadTxn, snapshot: Snapshot, base: Snapshot | None, position: bytes = b"") -> None:
        if len(position) % _LEVEL.size:
            raise ValueError("the position of the unfinished backup is invalid")
        self._first_cookies: dict[int, int] = dict(_LEVEL.iter_unpack(position))  # by directory
        self._path: list[bytes] = []  # the keys of the entries in progress
        self._txn = Paged(txn)
        self._snapshot = snapshot
        view = SnapshotView(txn, snapshot)
        self._view, self._inode, self._exists = Paged(view), view.inode, view.exists
        self._base = base
        self._trash = txn.get(keys.trash(snapshot.volume))  # now: snapshots do not keep it, and this walk may begin much later
        self._linked: set[int] = set()  # files with several names that are done
        self._has_directory = lru_cache(4096)(self._leads_to_root)

    def position(self) -> bytes:
        """From here, another walk yields the last record and all later ones. Empty outside the tree, and once the snapshot is
        deleted, because records may be missing then."""
        levels = self._path[:_LEVELS_MAX] if self._exists() else []
        return b"".join([_LEVEL.pack(keys.number_at(key), keys.number_at(key, 9)) for key in levels])

    def _listing(self, ino: int) -> Iterator[tuple[bytes, bytes]]:
        first = self._first_cookies.get(ino)
        return self._view.scan(keys.listings(ino), keys.listing(ino, first - 1) if first else b"")

    def records(self) -> Iterator[_Record]:
        txn, volume = self._txn, self._snapshot.volume
        yield keys.trash(volume), self._trash, False
        yield keys.owners(volume), None, True
        for key, value in txn.scan(keys.owners(volume)):
            if codec.decode_account(value).limits is not None:
                yield key, value, False
        if self._base is None:
            yield from self._whole(*self._load(self._snapshot.directory))
            yield from self._entries(self._listing(self._snapshot.directory))
        else:
            before = SnapshotView(txn, self._base)
            for key in self._changed_keys(self._base):
                if (old := before.inode(keys.number_at(key))) is not None:
                    yield from self._change(key, old)

    def _changed_keys(self, base: Snapshot) -> Iterator[bytes]:
        """Each key once. The newest snapshot comes first, because the removal of one passes its versions to older ones."""
        txn, last = self._txn, self._snapshot.number - 1
        between = {*takewhile(lambda number: number >= base.number, catalog.numbers(txn, base.volume, last=last))}
        deleted = txn.scan(keys.deleted_snapshots(base.volume), keys.deleted_snapshot(base.volume, base.number))
        between.update(takewhile(lambda number: number <= last, (keys.number_at(key, 5) for key, _ in deleted)))
        for number in sorted(between, reverse=True):
            for kind in _DUMPED:
                for noted in history.changes(txn, base.volume, keys.changed(number, bytes([kind]))):
                    key = noted[len(keys.changes(number)) :]
                    found = history.find_version(txn, key, base.number)
                    if found is not None and found[0] == keys.version(key, number):
                        yield key

    def _change(self, key: bytes, old: Inode) -> Iterator[_Record]:
        """The records for a changed key of an inode that the base has as `old`."""
        view, kind, new = self._view, key[:1], self._inode(old.ino)
        if new is None or not self._may_have(new):
            if kind == keys.INODE:
                yield key, b"", False  # the restore skips entries that lead to an empty inode
        elif kind == keys.LISTING and (value := view.get(key)) is not None:
            if keys.number_at(key, 9) < old.next_cookie:
                yield from self._entries(iter([(key, value)]))
        else:
            yield from self._key(key, view.get(key))
            if kind == keys.INODE and new.next_cookie > old.next_cookie:
                yield from self._entries(view.scan(keys.listings(old.ino), keys.listing(old.ino, old.next_cookie - 1)))

    def _may_have(self, inode: Inode) -> bool:
        """True for every inode that the snapshot contains. The view also shows some that it leaves out."""
        if catalog.marks(inode) & LEFT_OUT[Scope.BACKUP] and inode.ino != self._snapshot.directory:
            return False
        if ancestors.has_links(inode):
            return any(self._has_directory(parent) for parent, _ in ancestors.links_of(self._view, inode.ino))
        return inode.ino == self._snapshot.directory or self._has_directory(inode.parent)

    def _leads_to_root(self, ino: int) -> bool:
        for _ in ancestors.LEVELS:
            if ino == self._snapshot.directory:
                return True
            inode = self._inode(ino)
            if inode is None or catalog.marks(inode) & LEFT_OUT[Scope.BACKUP]:
                return False
            ino = inode.parent
        raise CorruptState(f"directory {ino} is its own ancestor")

    def _entries(self, entries: Iterator[tuple[bytes, bytes]]) -> Iterator[_Record]:
        """These entries, and everything below them that the base lacks."""
        stack, self._path = [entries], [b""]
        while stack:
            for key, value in stack[-1]:
                self._path[-1] = key
                yield key, value, False
                ino = codec.entry_ino(value)
                if ino in self._linked or self._is_in_base(ino):
                    continue
                inode, record = self._load(ino)
                yield from self._whole(inode, record)
                if ancestors.has_links(inode):
                    self._linked.add(ino)
                elif inode.is_dir:
                    stack.append(self._listing(ino))
                    self._path.append(b"")
                    break
            else:
                stack.pop()
                self._path.pop()

    def _is_in_base(self, ino: int) -> bool:
        """False if in doubt. An inode that got a new name has changed, so its history lists the snapshots that contain it."""
        base = self._base
        if base is None or (found := history.find(self._txn, ino)) is None:
            return False
        return any(one[:2] == (base.directory, base.scope) and one.first <= base.number <= one.last for one in found.spans)

    def _load(self, ino: int) -> tuple[Inode, _Record]:
        if (value := self._view.get(key := keys.inode(ino))) is None:
            raise CorruptState(f"inode {ino} is referenced but missing")
        return codec.decode_inode(ino, value), (key, value, False)

    def _whole(self, inode: Inode, record: _Record) -> Iterator[_Record]:
        """An inode without its entries."""
        view, ino = self._view, inode.ino
        if inode.acl or inode.default_acl:
            yield from self._key(*record[:2])
        else:
            yield record
        if self._base is not None:
            yield keys.xattrs(ino), None, True
            yield keys.listings(ino) if inode.is_dir else keys.chunks(ino), None, True
        if inode.is_dir or inode.is_symlink:
            yield self._required(keys.tree(ino) if inode.is_dir else keys.symlink(ino))
        if inode.xattr_bytes:
            yield from ((key, value, False) for key, value in view.scan(keys.xattrs(ino)))
        if inode.allocated:
            for key, value in view.scan(keys.chunks(ino)):
                yield from self._key(key, value)

    def _key(self, key: bytes, value: bytes | None) -> Iterator[_Record]:
        """A key, and the keys that its value refers to."""
        if value is not None and key[:1] == keys.INODE:  # before any pause, after which its ACLs may have other numbers
            inode = codec.decode_inode(keys.number_at(key), value)
            yield from [self._required(keys.acl(number)) for number in (inode.acl, inode.default_acl) if number]
        elif value is not None and key[:1] == keys.CHUNK:
            for held in extents.slices(value):
                if held.inline:
                    yield self._required(keys.inline(held.slice))
                for other in (keys.slice_refs(held.slice), keys.digests(held.slice)):
                    if (found := self._view.get(other)) is not None:
                        yield other, found, False
        yield key, value, False

    def _required(self, key: bytes) -> _Record:
        if (value := self._view.get(key)) is None:
            raise CorruptState(f"key {key.hex()} is referenced but missing")
        return key, value, False
