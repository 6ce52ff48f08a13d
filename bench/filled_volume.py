"""Fills a volume with millions of small files in seconds, by writing the state of a stopped server directly.

The root gets the directories d0000000, d0000001, ..., each with the files f0000000, f0000001, .... Every tenth file has an
object of its own, and the others are inline. The result passes `keelfs fsck`.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterable, Iterator
from itertools import count, cycle, islice, repeat
from pathlib import Path
from typing import Final

from bench.programs import BenchError
from keelfs.core import codec, keys, reads
from keelfs.core.codec import AccountRecord
from keelfs.core.data import extents
from keelfs.core.inode.usage import charged
from keelfs.core.model import DIRECTORY_TYPE, FIRST_COOKIE, Extent, Usage
from keelfs.core.numbers import counter
from keelfs.core.space import quotas
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.store.incoming import IncomingFile
from keelfs.metaserver.store.lmdb_store import MAP_BYTES, LmdbStore
from keelfs.metaserver.store.pairs import Pair
from keelfs.metaserver.store.record import StoreRecord
from keelfs.objects import block
from keelfs.objects.volume_settings import VolumeSettings

_EVERY: Final = 10
#: File number n of each directory has CONTENTS[n % 10].
CONTENTS: Final = (b"o" * 5000, *[b"i" * 100] * (_EVERY - 1))
_REGULAR: Final = stat.S_IFREG >> 12
_BATCH_SIZE: Final = 2000


def fill(
    data: Path, volume: str, directories: int, files_each: int, *, objects: Path | None = None, hollow: bool = False
) -> None:
    """Fill a new, unencrypted volume. Raises BenchError.

    `data` is the directory of a single server that has stopped cleanly. `objects` is the directory of the volume's `file://`
    store; without it, only the metadata is written.

    `hollow` saves space. Files that would be inline are then empty, and the objects are hard links to a few files, so they can
    be listed but not read.
    """
    store = LmdbStore.open(data / "state", create=False)
    try:
        tree = _Tree(store, volume, directories, files_each, hollow)
        incoming = IncomingFile(data / "state/data.mdb.incoming", StoreRecord(store.index, store.digest), MAP_BYTES)
        for pairs in map(iter, tree.merged(dict(store.full_scan()))):
            while batch := list(islice(pairs, _BATCH_SIZE)):
                incoming.add(batch)
        incoming.finish()
        incoming.path.replace(data / "state/data.mdb")
    finally:
        store.close()
    if objects is not None:
        tree.write_objects(objects)


class _Tree:
    """Generates the keys of the new tree. Inodes and slices are numbered in path order."""

    def __init__(self, txn: ReadTxn, volume: str, directories: int, files_each: int, hollow: bool) -> None:
        self._txn = txn
        self._hollow = hollow
        self._sizes = [0 if hollow and index else len(content) for index, content in enumerate(CONTENTS)]
        self._volume = reads.volume_by_name(txn, volume)
        self._root = reads.getattr(txn, self._volume.root)
        if self._root.next_cookie != FIRST_COOKIE or files_each % _EVERY:
            raise BenchError(f"only a new volume can be filled, and only with a multiple of {_EVERY} files in a directory")
        first_ino, first_slice = counter(txn, keys.NEXT_INO), counter(txn, keys.NEXT_SLICE)
        self._directories = range(first_ino, first_ino + directories)
        self._files = range(self._directories.stop, self._directories.stop + directories * files_each)
        self._slices = range(first_slice, first_slice + len(self._files))
        self._names = [b"f%07d" % number for number in range(files_each)]

    def merged(self, old: dict[bytes, bytes]) -> Iterator[Iterable[Pair]]:
        """Yield the whole state in key order, in groups.

        Within each prefix the files sort last, as they have the highest numbers.
        """
        base = old | dict(self._directory_pairs()) | dict(self._totals())
        generators: dict[bytes, Callable[[int, range, range], Iterable[Pair]]] = {
            keys.DENTRY: self._dentries,
            keys.LISTING: self._listings,
            keys.INODE: self._inodes,
            keys.CHUNK: self._chunks,
            keys.INLINE: self._inline,
        }
        files_each = len(self._names)
        for prefix in sorted({key[:1] for key in base} | generators.keys()):
            yield sorted([pair for pair in base.items() if pair[0][:1] == prefix])
            if prefix in generators:
                for start, parent in zip(count(0, files_each), self._directories):
                    yield generators[prefix](
                        parent, self._files[start : start + files_each], self._slices[start : start + files_each]
                    )

    def write_objects(self, store: Path) -> None:
        names = VolumeSettings.parse(self._volume.settings_json).objects(self._volume.name)
        folder = first = ""
        for number in self._slices[::_EVERY]:
            key = names.key(number, 0, len(CONTENTS[0]))
            if self._hollow and os.path.dirname(key) == folder:
                os.link(first, f"{store}/{key}")
                continue
            folder, first = os.path.dirname(key), f"{store}/{key}"
            (store / folder).mkdir(parents=True, exist_ok=True)
            (store / key).write_bytes(block.encode(CONTENTS[0], names.block(key)))

    def _dentries(self, parent: int, files: range, _: range) -> Iterable[Pair]:
        values = map(codec.encode_dentry, files, repeat(_REGULAR), count(FIRST_COOKIE))
        return zip(map(keys.dentries(parent).__add__, self._names), values, strict=True)

    def _listings(self, parent: int, files: range, _: range) -> Iterable[Pair]:
        values = map(codec.encode_listing, files, repeat(_REGULAR), self._names)
        return zip(map(keys.listing, repeat(parent), count(FIRST_COOKIE)), values, strict=False)

    def _inodes(self, parent: int, files: range, _: range) -> Iterable[Pair]:
        file = self._root._replace(mode=stat.S_IFREG | 0o644, nlink=1, parent=parent, next_cookie=0)
        values = [codec.encode_inode(file._replace(size=size, allocated=size)) for size in self._sizes]
        return zip(map(keys.inode, files), cycle(values))

    def _chunks(self, _: int, files: range, slices: range) -> Iterable[Pair]:
        for ino, number, size in zip(files, slices, cycle(self._sizes)):
            if size:
                yield keys.chunk(ino, 0), extents.encode([Extent(0, size, number, 0, size, size < len(CONTENTS[0]))])

    def _inline(self, _: int, __: range, slices: range) -> Iterable[Pair]:
        numbers = [] if self._hollow else [number for index, number in enumerate(slices) if index % _EVERY]
        return zip(map(keys.inline, numbers), repeat(CONTENTS[1]))

    def _directory_pairs(self) -> Iterator[Pair]:
        root, files_each, total = self._root, len(self._names), len(self._directories)
        yield keys.inode(root.ino), codec.encode_inode(root._replace(nlink=2 + total, next_cookie=FIRST_COOKIE + total))
        inode = codec.encode_inode(root._replace(parent=root.ino, next_cookie=FIRST_COOKIE + files_each))
        account = codec.encode_account(AccountRecord(root.ino, self._charged(files_each), files_each, 0, None, 0, False))
        for index, ino in enumerate(self._directories):
            name, cookie = b"d%07d" % index, FIRST_COOKIE + index
            yield keys.inode(ino), inode
            yield keys.tree(ino), account
            yield keys.dentry(root.ino, name), codec.encode_dentry(ino, DIRECTORY_TYPE, cookie)
            yield keys.listing(root.ino, cookie), codec.encode_listing(ino, DIRECTORY_TYPE, name)

    def _totals(self) -> Iterator[Pair]:
        txn, root, files, directories = self._txn, self._root, len(self._files), len(self._directories)
        yield keys.NEXT_INO, codec.encode_counter(self._files.stop)
        yield keys.NEXT_SLICE, codec.encode_counter(self._slices.stop)
        ledger = quotas.in_use(txn, root.volume)._replace(usage=Usage(self._charged(files), files + directories + 1))
        yield keys.ledger(root.volume), codec.encode_ledger(ledger)
        root_account = quotas.of_directory(txn, root.ino)._replace(
            bytes=self._charged(files), files=files, dirs=directories, height=1
        )
        yield keys.tree(root.ino), codec.encode_account(root_account)
        for kind, owner in ((keys.USER, root.uid), (keys.GROUP, root.gid)):
            owner_account = AccountRecord(0, self._charged(files), files, directories + 1, None, 0, False)
            yield keys.owner(root.volume, kind, owner), codec.encode_account(owner_account)

    def _charged(self, files: int) -> int:
        return files // _EVERY * sum(map(charged, self._sizes))
