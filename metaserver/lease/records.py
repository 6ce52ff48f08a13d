"""The records of the state that go to a mount with a lease: the directory, its entries, and the files that the lease covers.

Subdirectories have leases of their own. A file with several names stays with the service, because another directory may lead to
it. The contents of inline slices stay, too: the mount reads them when it needs them.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.context import load_known
from keelfs.core.errors import FsError
from keelfs.core.model import CHUNK_BYTES, Inode
from keelfs.core.txn import ReadTxn

#: Collecting this many entries keeps the leader busy for about 0.1 s.
ENTRIES_MAX: Final = 8192
BYTES_MAX: Final = 4 << 20
#: A larger file has too many chunks, and gains nothing from a lease.
_FILE_BYTES_MAX: Final = 16 * CHUNK_BYTES
DIRECTORY: Final = stat.S_IFDIR >> 12


def collect(
    txn: ReadTxn, directory: Inode, entries_max: int, is_free: Callable[[Inode], bool]
) -> tuple[dict[bytes, bytes], list[Inode]]:
    """The records by key, and the files among them. `is_free`: whether the lease may cover a file. Raises FsError(EAGAIN) if
    the directory has more than `entries_max` entries or more than BYTES_MAX of records."""
    entries_max = min(entries_max, ENTRIES_MAX)
    listing = list(islice(txn.scan(keys.listings(directory.ino)), entries_max + 1))
    if len(listing) > entries_max:
        raise FsError(errno.EAGAIN, f"the directory has more than {entries_max} entries")
    named = [codec.decode_listing(value) for _, value in listing]
    loaded = [load_known(txn, ino) for ino, kind, _ in named if kind != DIRECTORY]
    files = [one for one in loaded if one.nlink == 1 and one.size <= _FILE_BYTES_MAX and is_free(one)]
    records, size = dict(listing), sum([len(value) for _, value in listing])
    for inode in (directory, *files):
        for key, value in _of_inode(txn, inode):
            records[key] = value
            size += len(key) + len(value)
            if size > BYTES_MAX:
                raise FsError(errno.EAGAIN, f"the directory has more than {BYTES_MAX} bytes of metadata")
    return records, files


def _of_inode(txn: ReadTxn, inode: Inode) -> Iterator[tuple[bytes, bytes]]:
    wanted = [keys.inode(inode.ino)]
    if inode.allocated:
        yield from txn.scan(keys.chunks(inode.ino))
    if inode.xattr_bytes:
        yield from txn.scan(keys.xattrs(inode.ino))
        wanted += [keys.acl(number) for number in (inode.acl, inode.default_acl) if number]
    if inode.is_symlink:
        wanted.append(keys.symlink(inode.ino))
    if not inode.parent:  # the root's listing hides the trash
        wanted.append(keys.trash(inode.volume))
    for key in wanted:
        if (value := txn.get(key)) is not None:
            yield key, value
