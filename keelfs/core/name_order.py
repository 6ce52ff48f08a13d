"""Lists a directory in name order, starting at any name.

Names sort by their bytes, and a directory's name sorts as if it ended with a slash: `a.txt`, `a/`, `a0`. A recursive walk
therefore visits full paths in order, as S3 lists them. This needs no additional index: a scan of the entries by name only has
to defer each directory until the scan has passed the directory's name plus a slash.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator
from itertools import chain
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.context import load_known
from keelfs.core.errors import FsError
from keelfs.core.model import DIRECTORY_TYPE, NAME_MAX, Dentry, Inode
from keelfs.core.reads import ListingEntry, Page
from keelfs.core.snapshots.namespace import WithSnapshots, is_list

#: A page of a snapshot's listing ends after skipping this many names that are not in the snapshot.
SKIPPED_MAX: Final = 512
_SLASH: Final = ord("/")


def sort_key(name: bytes, kind: int) -> bytes:
    """Return the sort key of an entry. `kind` is st_mode >> 12."""
    return name + b"/" if kind == DIRECTORY_TYPE else name


def page(txn: WithSnapshots, directory: Inode, unlisted: bytes, start: bytes, limit: int, attrs: bool) -> tuple[Page, bytes]:
    """Return up to `limit` entries whose sort keys are at least `start`, and the `start` of the next page.

    More pages may follow an empty page. `directory` and `unlisted` come from `reads.listable`. `start` may be any bytes.
    """
    if limit < 1:
        raise FsError(errno.EINVAL, "limit must be at least 1")
    entries, skipped = list[ListingEntry](), list[bytes]()
    for name, dentry in _in_order(txn, directory.ino, start[: NAME_MAX + 2]):
        if dentry is None:
            skipped.append(name)
        elif name != unlisted:
            if len(entries) == limit:
                break
            entries.append(ListingEntry(name, dentry.cookie, dentry, load_known(txn, dentry.ino) if attrs else None))
        if len(skipped) == SKIPPED_MAX:
            break
    else:
        return Page(directory, entries, True), b""
    if entries:
        return Page(directory, entries, False), sort_key(entries[-1].name, entries[-1].dentry.type) + b"\0"
    # The caller may not be allowed to see the skipped names, so the cursor reveals only their common prefix and one more byte.
    first, last = skipped[0], skipped[-1]
    return Page(directory, entries, False), next(last[:end] for end in range(1, NAME_MAX + 1) if last[:end] > first)


def _in_order(txn: WithSnapshots, ino: int, start: bytes) -> Iterator[tuple[bytes, Dentry | None]]:
    """Yield (name, entry) in name order from `start` on. The entry is None for a scanned name that a snapshot lacks."""
    # A stack of directories that are not due yet. Each name has the name below it as a prefix, and must be yielded before that
    # name.
    deferred: list[tuple[bytes, Dentry]] = []
    later = ((name, codec.decode_dentry(value) if value else None) for name, value in txn.names(ino, start))
    for name, dentry in chain(_missed_by_scan(txn, ino, start), later):
        while deferred and deferred[-1][0] + b"/" < name:
            yield deferred.pop()
        if dentry is not None and dentry.type == DIRECTORY_TYPE:
            deferred.append((name, dentry))
        else:
            yield name, dentry
    yield from reversed(deferred)


def _missed_by_scan(txn: WithSnapshots, ino: int, start: bytes) -> Iterator[tuple[bytes, Dentry]]:
    """Yield the entries that sort at or after `start`, but that a scan of the keys after `start` misses.

    These are `start` itself, and directories whose name is a prefix of it, such as `a` for `a.txt`.
    """
    longest = start.partition(b"\0")[0][:NAME_MAX]
    for end in range(1, len(longest) + 1):
        if (end == len(start) or start[end] <= _SLASH) and (value := txn.get(keys.dentry(ino, name := start[:end]))):
            dentry = codec.decode_dentry(value)
            if sort_key(name, dentry.type) >= start and not is_list(dentry.ino):
                yield name, dentry
