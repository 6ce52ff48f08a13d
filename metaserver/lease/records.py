"""The records of the state that go to a mount with a lease: the directory, its entries, and the files that the lease covers.

Subdirectories have leases of their own. A file with several names stays with the service, because another directory may lead to
it. The contents of inline slices stay, too: the mount reads them when it needs them.

A partial lease begins with the directory alone. The mount then loads the entries that it needs, in small steps.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from keelfs.core import codec, footprint, keys
from keelfs.core.context import load_known
from keelfs.core.errors import FsError
from keelfs.core.inode.inode_flags import TRASHED
from keelfs.core.model import CHUNK_BYTES, DIRECTORY_TYPE, NAME_MAX, Inode
from keelfs.core.tree.directory import find
from keelfs.core.txn import ReadTxn

BYTES_MAX: Final = 4 << 20
#: A load ends after so many records, or bytes of them. It lists NAMES_MAX names, which costs about as much as one change.
LOAD_RECORDS_MAX: Final = 1024
LOAD_BYTES_MAX: Final = 256 << 10
NAMES_MAX: Final = 512
#: A larger file has too many chunks, and gains nothing from a lease.
_FILE_BYTES_MAX: Final = 16 * CHUNK_BYTES


def collect(
    txn: ReadTxn, directory: Inode, entries_max: int, is_free: Callable[[Inode], bool]
) -> tuple[dict[bytes, bytes], list[Inode]]:
    """The records by key, and the files among them. `is_free`: whether the lease may cover a file. Raises FsError(EAGAIN) if
    the directory has more than `entries_max` entries or more than BYTES_MAX of records."""
    entries_max = min(entries_max, footprint.WHOLE_ENTRIES_MAX)
    listing = list(islice(txn.scan(keys.listings(directory.ino)), entries_max + 1))
    if len(listing) > entries_max:
        raise FsError(errno.EAGAIN, f"the directory has more than {entries_max} entries")
    named = [codec.decode_listing(value) for _, value in listing]
    loaded = [load_known(txn, ino) for ino, kind, _ in named if kind != DIRECTORY_TYPE]
    files = [one for one in loaded if _is_leasable(one) and is_free(one)]
    records, size = dict(listing), sum([len(value) for _, value in listing])
    for inode in (directory, *files):
        for key, value in of_inode(txn, inode):
            records[key] = value
            size += len(key) + len(value)
            if size > BYTES_MAX:
                raise FsError(errno.EAGAIN, f"the directory has more than {BYTES_MAX} bytes of metadata")
    return records, files


def load(
    txn: ReadTxn, ino: int, name: bytes, following: int, is_free: Callable[[Inode], bool]
) -> tuple[dict[bytes, bytes], list[Inode]]:
    """Like `collect`, for one entry of a directory and up to `following` after it. Nothing if the name does not exist."""
    records: dict[bytes, bytes] = {}
    files: list[Inode] = []
    entry, size = find(txn, ino, name[: NAME_MAX + 1]), 0
    if entry is None:
        return records, files
    for key, value in islice(txn.scan(keys.listings(ino), keys.listing(ino, entry.cookie - 1)), 1 + following):
        number, kind, _ = codec.decode_listing(value)
        file = None if kind == DIRECTORY_TYPE else load_known(txn, number)
        found = [(key, value)]
        if file is not None and _is_leasable(file) and is_free(file):
            files.append(file)
            found += of_inode(txn, file)
        records.update(found)
        size += sum([len(value) for _, value in found])
        if len(records) >= LOAD_RECORDS_MAX or size >= LOAD_BYTES_MAX:
            break
    return records, files


def names_after(txn: ReadTxn, ino: int, cookie: int) -> tuple[list[bytes], int | None]:
    """A page of a directory's names, and the cookie of the last one if more may follow."""
    page = list(islice(txn.scan(keys.listings(ino), keys.listing(ino, cookie)), NAMES_MAX))
    last = keys.number_at(page[-1][0], 9) if len(page) == NAMES_MAX else None
    return [codec.decode_listing(value)[2] for _, value in page], last


def _is_leasable(file: Inode) -> bool:
    return file.nlink == 1 and file.size <= _FILE_BYTES_MAX


def of_inode(txn: ReadTxn, inode: Inode) -> Iterator[tuple[bytes, bytes]]:
    """The records of one inode, without a directory's entries."""
    wanted = [keys.inode(inode.ino)]
    if inode.allocated and not inode.flags & TRASHED:  # a leaseholder can only remove such a file
        yield from txn.scan(keys.chunks(inode.ino))
    if inode.xattr_list:
        yield from txn.scan(keys.xattrs(inode.ino))
        wanted += [keys.acl(number) for number in (inode.acl, inode.default_acl) if number]
    if inode.is_symlink:
        wanted.append(keys.symlink(inode.ino))
    if not inode.parent:  # the root's listing hides the trash
        wanted.append(keys.trash(inode.volume))
    for key in wanted:
        if (value := txn.get(key)) is not None:
            yield key, value
