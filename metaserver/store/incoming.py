"""A temporary LMDB file that receives a new state, until LmdbStore.adopt makes it the store's data file.

The keys arrive in order, so LMDB fills page after page and never splits one. The file is written in transactions of a few MiB
without a sync, and synced every 32 MiB. So memory stays bounded, and the log's own syncs never wait long for the disk. The file
counts only under its final name, so it needs no mark of completeness: `finish` makes it durable, and the rename makes it valid.

A state that LMDB has copied (state_copy.py) arrives as a file instead, and keeps its page size.

Use it in one worker thread.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import lmdb

from keelfs.metaserver.store import data_file, record
from keelfs.metaserver.store.errors import StoreError
from keelfs.metaserver.store.lmdb_errors import translated
from keelfs.metaserver.store.overlay import Change
from keelfs.metaserver.store.pacing import rest
from keelfs.metaserver.store.pairs import Pair
from keelfs.metaserver.store.record import StoreRecord

_COMMIT_BYTES: Final = 4 << 20
_SYNC_BYTES: Final = 32 << 20


class IncomingFile:
    """The data file of a state that is being received. Its methods raise StoreFull and other StoreErrors."""

    def __init__(self, path: Path, store_record: StoreRecord, map_bytes: int) -> None:
        """Create the file, in place of any other at `path`. Raises StoreFull, StoreError."""
        self.path = path
        self.index = store_record.index
        self._record = store_record
        self._map_bytes = map_bytes
        self._txn: lmdb.Transaction[bytes] | None = None
        self._env: lmdb.Environment | None = None
        self._keys = 1  # the store's own record is the first key
        self._uncommitted = self._unsynced = 0
        self.finished = False
        #: Whether `adopt` has renamed the file. From then on, any file at `path` belongs to a later IncomingFile and must not
        #: be removed. If `adopt` fails after the rename, a restart may find either the old or the new state.
        self.adopted = False
        try:
            with translated(path):
                path.unlink(missing_ok=True)
                self._begin()
        except BaseException:
            self.discard()
            raise

    def _begin(self) -> None:
        self._env = lmdb.open(
            str(self.path),
            subdir=False,
            lock=False,
            sync=False,
            meminit=True,  # see data_file.py
            map_size=data_file.whole_pages(self._map_bytes),
            max_dbs=0,
            mode=0o600,
            lib_version=data_file.ENGINE,
        )
        data_file.check_size(self.path, self._env, readonly=False, verify=False)
        self._txn = self._env.begin(write=True)
        self._txn.put(record.KEY, record.pack(self._record))

    def add_copy(self, file: Iterable[bytes], changes: Iterable[list[Change]]) -> None:
        """Write a copied LMDB file, and apply `changes` to it. Use this instead of `add`.

        Raises ValueError for an empty file.
        """
        self.discard()
        with translated(self.path):
            with open(os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as out:
                synced = 0
                for piece in file:
                    out.write(piece)
                    if out.tell() >= synced + _SYNC_BYTES:
                        synced = out.tell()
                        os.fdatasync(out.fileno())
                if not out.tell():
                    raise ValueError("the copy of the state is empty")
                self._map_bytes = max(self._map_bytes, 2 * out.tell())
            self._begin()
            txn = self._open()[1]
            for run in changes:
                for key, value in run:
                    if value is None:
                        txn.delete(key)
                    else:
                        txn.put(key, value)
                rest()
            self._keys = txn.stat()["entries"]

    def get(self, key: bytes) -> bytes | None:
        """Return the received value of `key`, or None. Call this only before `finish`."""
        with translated(self.path):
            return self._open()[1].get(key)

    def add(self, run: list[Pair]) -> None:
        """Add pairs in ascending order, after the earlier ones."""
        env, txn = self._open()
        with translated(self.path):
            txn.cursor().putmulti(run, append=True)
            self._keys += len(run)
            self._uncommitted += sum(len(key) + len(value) for key, value in run)
            if self._uncommitted >= _COMMIT_BYTES:
                self._unsynced += self._uncommitted
                self._uncommitted = 0
                self._txn = None
                txn.commit()
                if self._unsynced >= _SYNC_BYTES:
                    self._unsynced = 0
                    env.sync(True)
                self._txn = env.begin(write=True)
        rest()

    def finish(self) -> None:
        """Complete the state and make it durable."""
        env, txn = self._open()
        with translated(self.path):
            self._txn = None
            txn.commit()
            keys = env.stat()["entries"]
            if keys != self._keys:
                raise StoreError(f"{self.path}: {self._keys} keys were written and {keys} are there")
            env.sync(True)
            data_file.extend_to_last_page(self.path, env)
            self._env = None
            env.close()
            data_file.sync(self.path)
        self.finished = True

    def discard(self) -> None:
        """Remove everything received. Raises nothing; does nothing after `adopt`."""
        env, txn = self._env, self._txn
        self._env = self._txn = None
        with suppress(lmdb.Error):
            if txn is not None:
                txn.abort()
        if env is not None:
            env.close()
        if not self.adopted:
            with suppress(OSError):
                self.path.unlink(missing_ok=True)

    def _open(self) -> tuple[lmdb.Environment, lmdb.Transaction[bytes]]:
        if self._env is None or self._txn is None:
            raise RuntimeError("the incoming state is finished or discarded")
        return self._env, self._txn
