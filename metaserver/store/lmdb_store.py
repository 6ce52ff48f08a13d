"""The durable bottom layer: one LMDB environment, one keyspace, one writer.

It owns the files of its directory:

    data.mdb           LMDB's data file. One reserved key holds the record of record.py, so that the applied index and the
                       digest change in the same transaction as the data.
    data.mdb.incoming  another state being received (incoming.py). One found at opening is left from a crash and is removed.
    spool              what checkpoints have written while another process scans the state (spool.py).
    lock.mdb           LMDB's table of readers.
    keelfs.lock        locked with flock by the process that has the store open for writing; contains its process ID. The lock
                       is held during `adopt`, so no second server gets in while the data is replaced.

Rules
 - `get`, `scan`, `renew` and `adopt` belong to the thread that opened the store, and see the checkpoint as of the last `renew`.
   `write` may run in one other thread at a time, and each `reader` in one more.
 - A data.mdb is created under another name and renamed once its first record is on disk. So a file that is empty or lacks the
   record was never one of our stores and is refused.
 - Changes that are not durable yet are kept in layered.py, not here.
"""

from __future__ import annotations

import errno
import fcntl
import os
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, suppress
from itertools import islice, takewhile
from pathlib import Path
from typing import Final, NamedTuple

import lmdb

from keelfs.base.directory_syncs import sync_directory
from keelfs.base.log import get_logger
from keelfs.base.process_ids import announce, announced, process_text
from keelfs.metaserver.store import data_file, disk_space, record
from keelfs.metaserver.store.dense_writer import DenseWriter
from keelfs.metaserver.store.errors import StoreBusy, StoreClosed, StoreCorrupt, StoreError, StoreMissing
from keelfs.metaserver.store.incoming import IncomingFile
from keelfs.metaserver.store.lmdb_errors import translate, translated
from keelfs.metaserver.store.pacing import rest, sorted_runs
from keelfs.metaserver.store.page_walk import PageFile, undo_lost_commit
from keelfs.metaserver.store.pairs import KEY_MAX, RESERVED_BYTE, Pair, check_key
from keelfs.metaserver.store.record import StoreRecord
from keelfs.metaserver.store.spool import Spool, remove_leftovers
from keelfs.metaserver.store.state_copy import CopyPipe

_log = get_logger(__name__)

#: The initial size of the map, which doubles whenever the file reaches half of it. A smaller `map_bytes` is a fixed limit.
MAP_BYTES: Final = data_file.affordable_map_bytes()

_FIRST_KEY: Final = bytes([RESERVED_BYTE + 1])

#: A reader returns at most this many bytes of values at once, plus one value.
_READ_BYTES: Final = 1 << 20


class StoreStat(NamedTuple):
    entries: int
    used_bytes: int  # pages that hold data
    file_bytes: int  # pages of the file, with those that are free for reuse
    map_bytes: int  # the file cannot grow beyond this
    index_durable: int


class LmdbStore:
    """An open store. Create it with `open`."""

    def __init__(self, path: Path, env: lmdb.Environment, lock_fd: int, map_bytes: int) -> None:
        self._path = path
        self._data = path / "data.mdb"
        self._env = env
        self._lock_fd = lock_fd
        self._map_bytes = map_bytes
        self._readers: set[DiskReader] = set()
        self._writing = False
        self.spool: Spool | None = None  # receives a copy of what `write` writes
        self._txn = env.begin()
        self._record = self._read_record()

    @classmethod
    def open(
        cls,
        directory: Path,
        *,
        map_bytes: int = MAP_BYTES,
        create: bool = True,
        readonly: bool = False,
        verify: bool = False,
        readahead: bool = False,
        has_log: bool = False,
    ) -> LmdbStore:
        """Open the store in `directory`. With `create`, an empty one is created if there is none.

        A read-only store takes no lock, and can read a store that a server has open; it sees checkpoints only. `verify` reads
        every page first. `readahead` is for a process that reads most of the state. `has_log` allows rolling back a last
        checkpoint that the disk has partly lost. That is safe only if the caller replays a log, and refuses a gap between the
        checkpoint and that log. Raises StoreError and its subclasses.
        """
        if create and not readonly:
            _make_directory(directory)
        if not directory.is_dir():
            raise StoreMissing(f"no metadata directory at {directory}")
        lock_fd = -1 if readonly else _take_lock(directory / "keelfs.lock")
        try:
            if has_log:
                _undo_lost_checkpoint(directory / "data.mdb")
            return cls._open_locked(directory, map_bytes, create, readonly, verify, readahead, lock_fd)
        except BaseException:
            if lock_fd >= 0:
                os.close(lock_fd)
            raise

    @classmethod
    def _open_locked(
        cls, directory: Path, map_bytes: int, create: bool, readonly: bool, verify: bool, readahead: bool, lock_fd: int
    ) -> LmdbStore:
        data = directory / "data.mdb"
        if not _exists(data):
            if not create or readonly:
                raise StoreMissing(f"no metadata store in {directory}: there is no data.mdb")
            data_file.create(data)
        if data.stat().st_size == 0:
            raise StoreCorrupt(f"{data} is empty, so it is not a valid store")
        if not readonly:
            with translated(data):
                _incoming(data).unlink(missing_ok=True)
                remove_leftovers(data.parent)
        with translated(data):
            map_bytes = _map_for(map_bytes, data.stat().st_size)
            env = data_file.environment(data, map_bytes, readonly, readahead)
        try:
            data_file.check_size(data, env, readonly, verify)
            with translated(data):
                return cls(directory, env, lock_fd, map_bytes)
        except BaseException:
            env.close()
            raise

    @property
    def data_path(self) -> Path:
        return self._data

    @property
    def index(self) -> int:
        """The applied index of the checkpoint that `get` and `scan` see."""
        return self._record.index

    @property
    def digest(self) -> bytes:
        """The chain digest at `index`."""
        return self._record.digest

    def get(self, key: bytes) -> bytes | None:
        try:
            value = self._txn.get(key)
        except lmdb.Error as e:
            raise translate(e, self._path) from e
        if value is None and len(key) > KEY_MAX:
            check_key(key)
        return value

    def scan(self, prefix: bytes, after: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Like ReadTxn.scan. Using the iterator after `renew` raises StoreError."""
        try:
            cursor = _first_of_scan(self._txn, prefix, after)
        except lmdb.Error as e:
            raise translate(e, self._path) from e
        return self._walk(cursor, prefix) if cursor is not None and cursor.key().startswith(prefix) else iter(())

    def full_scan(self) -> Iterator[tuple[bytes, bytes]]:
        """All pairs as of the call, unaffected by `renew`. Keep it short: while it is open, LMDB cannot reuse the pages it
        sees."""
        with translated(self._path):
            txn = self._env.begin()
            cursor = txn.cursor()
            has_keys = cursor.set_range(_FIRST_KEY)
        return self._walk_and_abort(txn, cursor if has_keys else None)

    def reader(self) -> DiskReader:
        """Open a reader of the last commit for another thread. `renew` does not affect it.

        Close the reader when done, because until then LMDB cannot reuse the pages that the reader sees. The store closes all
        readers in `close`, `grow` and `adopt`, and may close some in `write` when disk space runs short.
        """
        with translated(self._path):
            reader = DiskReader(self._path, self._env, self._readers.discard)
        self._readers.add(reader)
        return reader

    def write(self, changes: Mapping[bytes, bytes | None], index: int, digest: bytes) -> None:
        """Make `changes` (None deletes), `index` and `digest` durable in one transaction, in key order.

        Blocks, so call it in a worker thread; `changes` must not be modified meanwhile. It is atomic: after StoreFull the store
        is unchanged.
        """
        self._writing = True
        try:
            self._write(changes, StoreRecord(index, digest))
        finally:
            self._writing = False

    def _write(self, changes: Mapping[bytes, bytes | None], store_record: StoreRecord) -> None:
        with translated(self._path):
            self._release_pages()
            txn = self._env.begin(write=True)
            try:
                with PageFile(self._data) as committed:
                    writer = DenseWriter(txn, committed, changes)
                    for run in sorted_runs(changes):
                        writer.write(run)
                        if (spool := self.spool) is not None:
                            spool.add(run, changes)
                        rest()
                    writer.finish()
                txn.put(record.KEY, record.pack(store_record))
                txn.commit()
            except BaseException:
                with suppress(lmdb.Error):  # a failed commit has ended the transaction already
                    txn.abort()
                raise
            data_file.extend_to_last_page(self._data, self._env)

    def _release_pages(self) -> None:
        """Close the readers that pin so many pages that the file would fill the disk."""
        self._env.reader_check()  # otherwise LMDB keeps the transactions of killed processes forever
        for reader in list(self._readers):
            grown_bytes = data_file.file_bytes(self._env) - reader.file_bytes
            if disk_space.fills_disk(self._path, grown_bytes):
                _log.warning(
                    "a long read of the state was aborted, because the disk is filling up; add space",
                    grown_mib=grown_bytes >> 20,
                )
                reader.close()

    def grow_if_half_full(self) -> None:
        """Double the map once the file has reached half of it, if there is address space. The restrictions of `grow` apply."""
        map_bytes = _map_for(self._map_bytes, data_file.file_bytes(self._env))
        if map_bytes > self._map_bytes and data_file.can_map(map_bytes):
            self.grow(map_bytes)  # if that failed, LMDB would have no map at all

    def renew(self) -> None:
        """Switch reads to the last checkpoint. This invalidates open scans."""
        with translated(self._path):
            self._txn.abort()
            self._txn = self._env.begin()
            self._record = self._read_record()

    def renew_if_present(self, *keys: bytes) -> None:
        """Switch reads to the last checkpoint like `renew`, but only if that checkpoint has all these keys."""
        with translated(self._path):
            newer = self._env.begin()
            if all(newer.get(key) is not None for key in keys):
                self._txn, newer = newer, self._txn
                self._record = self._read_record()
            newer.abort()

    def receive(self, index: int, digest: bytes) -> IncomingFile:
        """Start receiving a state in a file beside this one's; see IncomingFile."""
        return IncomingFile(_incoming(self._data), StoreRecord(index, digest), self._map_bytes)

    def adopt(self, incoming: IncomingFile) -> None:
        """Switch atomically to the incoming state, by a rename (see LayeredStore.adopt).

        lock.mdb holds the number of the old data file's last transaction, which would be wrong for the new file. So lock.mdb is
        removed before the rename, and again after it, in case an external reader has recreated it in between. External readers
        keep the old data that they have open.
        """
        if self._writing:
            raise RuntimeError("a checkpoint is being written")
        if not incoming.finished:
            raise RuntimeError("the incoming state is not finished")
        lock = self._path / "lock.mdb"
        with translated(self._path):
            lock.unlink(missing_ok=True)
            incoming.path.rename(self._data)
            incoming.adopted = True
            try:
                lock.unlink(missing_ok=True)
                data_file.sync(self._path)
            finally:
                # Close the old environment even after an error. Its writes would go to an unlinked file, and yet count as
                # durable.
                self._close_readers()
                self._env.close()
            self._map_bytes = _map_for(self._map_bytes, self._data.stat().st_size)
            self._env = data_file.environment(self._data, self._map_bytes, readonly=False)
            self._txn = self._env.begin()
            self._record = self._read_record()

    def grow(self, map_bytes: int) -> None:
        """Set the maximum size of the file, but not below what is used. Closes all readers. Do not call it while
        `write` runs.
        """
        self._close_readers()
        self._map_bytes = map_bytes
        with translated(self._path):
            self._txn.abort()
            try:
                self._env.set_mapsize(data_file.whole_pages(map_bytes))
            finally:
                self._txn = self._env.begin()

    def stat(self) -> StoreStat:
        with translated(self._path):
            main = self._txn.stat()
            info = self._env.info()
        return StoreStat(
            entries=main["entries"] - 1,
            used_bytes=_used_bytes(self._txn),
            file_bytes=data_file.file_bytes(self._env),
            map_bytes=info["map_size"],
            index_durable=self._record.index,
        )

    def close(self) -> None:
        """Close the store. May be called again. Do not call this while `write` runs."""
        self._close_readers()
        self._env.close()
        if self._lock_fd >= 0:
            os.close(self._lock_fd)
            self._lock_fd = -1

    def _walk(self, cursor: lmdb.Cursor[bytes], prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
        try:
            for pair in cursor.iternext():
                if not pair[0].startswith(prefix):
                    return
                yield pair
        except lmdb.Error as e:
            raise translate(e, self._path) from e

    def _walk_and_abort(self, txn: lmdb.Transaction[bytes], cursor: lmdb.Cursor[bytes] | None) -> Iterator[tuple[bytes, bytes]]:
        try:
            if cursor is not None:
                yield from self._walk(cursor, b"")
        finally:
            with suppress(lmdb.Error):  # the store was closed first
                txn.abort()

    def _read_record(self) -> StoreRecord:
        return record.parse(self._path, self._txn.get(record.KEY))

    def _close_readers(self) -> None:
        for reader in list(self._readers):
            reader.close()


class DiskReader:
    """One read transaction for use in another thread: the data below the changes of a View."""

    def __init__(self, path: Path, env: lmdb.Environment, on_closed: Callable[[DiskReader], None]) -> None:
        self.file_bytes: Final = data_file.file_bytes(env)  # when the reader began
        self._path = path
        self._env = env
        self._txn = env.begin()
        self._on_closed = on_closed
        self._lock = threading.Lock()  # held while LMDB works for the reader, so that `close` cannot interfere
        self._pipe: CopyPipe | None = None
        self._closed = False

    def copy(self) -> Iterator[bytes]:
        """Yield a compacted copy of the data file in pieces. LMDB writes it without holding the interpreter lock.

        Raises StoreError, or StoreFull if the disk has no space for the copy.
        """
        with self._lock, translated(self._path):
            self._require_open()
            size, copied_bytes = _used_bytes(self._txn), 0
            disk_space.require_for_copy(self._path, size, copied_bytes)
            self._pipe = CopyPipe()
        with closing(self._pipe.pieces(self._copy_to)) as pieces, translated(self._path):
            for piece in pieces:
                disk_space.require_for_copy(self._path, size, copied_bytes)
                yield piece
                copied_bytes += len(piece)

    def _copy_to(self, fd: int) -> None:
        with self._lock, translated(self._path):
            self._require_open()
            try:
                self._env.copyfd(fd, compact=True, txn=self._txn)
            finally:
                self._require_open()  # if the reader was closed, report that instead of the broken pipe

    def get(self, key: bytes) -> bytes | None:
        """The value under `key`, or None. Raises StoreError."""
        with self._lock:
            self._require_open()
            with translated(self._path):
                return self._txn.get(key)

    def page(self, prefix: bytes, after: bytes, count: int) -> list[Pair]:
        """At most `count` pairs whose key starts with `prefix` and is greater than `after`, fewer where values are large.
        Raises StoreError."""
        with self._lock:
            self._require_open()
            with translated(self._path):
                cursor = _first_of_scan(self._txn, prefix, after)
                if cursor is None:
                    return []
                return _take_page(takewhile(lambda pair: pair[0].startswith(prefix), cursor.iternext()), count)

    def _require_open(self) -> None:
        if self._closed:
            raise StoreClosed(f"{self._path}: the view of the state was closed")

    def close(self) -> None:
        """Close the reader. This is thread-safe and idempotent.

        If another thread is reading, this waits until that thread has finished its current page of pairs, or MiB of a copy.
        """
        self._closed = True
        if self._pipe is not None:
            self._pipe.shut()
        with self._lock, suppress(lmdb.Error):
            self._txn.abort()
        self._on_closed(self)


def _undo_lost_checkpoint(data: Path) -> None:
    with translated(data), suppress(StoreCorrupt):  # opening the store reports any damage
        if data.exists() and undo_lost_commit(data):
            _log.warning("the disk has lost the last checkpoint, so the log restores it; check the disk", file=str(data))


def _map_for(map_bytes: int, file_bytes: int) -> int:
    while MAP_BYTES <= map_bytes < 2 * file_bytes:
        map_bytes *= 2
    return map_bytes


def _used_bytes(txn: lmdb.Transaction[bytes]) -> int:
    stat = txn.stat()
    return (stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]) * stat["psize"]


def _first_of_scan(txn: lmdb.Transaction[bytes], prefix: bytes, after: bytes) -> lmdb.Cursor[bytes] | None:
    cursor = txn.cursor()
    is_positioned = cursor.set_range(max(prefix, after))
    if is_positioned and after >= prefix and cursor.key() == after:
        is_positioned = cursor.next()
    return cursor if is_positioned else None


def _take_page(pairs: Iterator[Pair], count: int) -> list[Pair]:
    """The next `count` pairs, fewer where values are large."""
    page: list[Pair] = []
    size = 0
    for pair in islice(pairs, count):
        page.append(pair)
        size += len(pair[1])
        if size >= _READ_BYTES:
            break
    return page


def _incoming(data: Path) -> Path:
    return data.with_name("data.mdb.incoming")


def _make_directory(directory: Path) -> None:
    """Create the store's directory, but not its parent: the store must not appear where a disk is not mounted."""
    with translated(directory):
        if not directory.is_dir():
            directory.mkdir(mode=0o700, exist_ok=True)
            sync_directory(directory.parent, strict=True)


def _exists(path: Path) -> bool:
    with translated(path):
        return path.exists()


def _take_lock(path: Path) -> int:
    with translated(path):
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as e:
        holder = announced(fd)
        os.close(fd)
        if e.errno != errno.EWOULDBLOCK:
            raise StoreError(f"{path}: {os.strerror(e.errno or 0)}") from e
        raise StoreBusy(f"{path.parent} is in use by {process_text(holder)}") from e
    announce(fd)
    # The ID is for operators' scripts, as in docs/operations/promote-a-mirror.md. KeelFS itself asks the kernel.
    os.ftruncate(fd, 0)
    os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)
    return fd
