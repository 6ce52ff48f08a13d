"""Lists a directory in name order, from any name on.

Names sort by their bytes, and that of a directory as if it ended with a slash: `a.txt`, `a/`, `a0`. So a walk meets whole paths
in order, as S3 lists them. The entries by name need no other index for that: a scan only has to hold a directory back until
it has passed the place of its slash.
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

#: A page ends when it has passed over this many names, which a snapshot does not have.
PASSED_MAX: Final = 512
_SLASH: Final = ord("/")


def place_of(name: bytes, kind: int) -> bytes:
    """What an entry is sorted by. `kind`: mode >> 12."""
    return name + b"/" if kind == DIRECTORY_TYPE else name


def page(txn: WithSnapshots, directory: Inode, unlisted: bytes, start: bytes, limit: int, attrs: bool) -> tuple[Page, bytes]:
    """At most `limit` entries whose places are `start` or later, and the start of the next page. That may follow even if this
    one is empty. `directory` and `unlisted` are from `reads.listable`; `start` may be any bytes."""
    if limit < 1:
        raise FsError(errno.EINVAL, "limit is at least 1")
    entries, passed = list[ListingEntry](), list[bytes]()
    for name, dentry in _in_order(txn, directory.ino, start[: NAME_MAX + 2]):
        if dentry is None:
            passed.append(name)
        elif name != unlisted:
            if len(entries) == limit:
                break
            entries.append(ListingEntry(name, dentry.cookie, dentry, load_known(txn, dentry.ino) if attrs else None))
        if len(passed) == PASSED_MAX:
            break
    else:
        return Page(directory, entries, True), b""
    if entries:
        return Page(directory, entries, False), place_of(entries[-1].name, entries[-1].dentry.type) + b"\0"
    # The caller may have no right to these names. It learns one byte more than they all share.
    first, last = passed[0], passed[-1]
    return Page(directory, entries, False), next(last[:end] for end in range(1, NAME_MAX + 1) if last[:end] > first)


def _in_order(txn: WithSnapshots, ino: int, start: bytes) -> Iterator[tuple[bytes, Dentry | None]]:
    """Yield a directory's entries in name order from `start` on, with None for a name that was passed over."""
    held: list[tuple[bytes, Dentry]] = []  # each name begins with the one before it, and has an earlier place
    later = ((name, codec.decode_dentry(value) if value else None) for name, value in txn.names(ino, start))
    for name, dentry in chain(_not_later(txn, ino, start), later):
        while held and held[-1][0] + b"/" < name:
            yield held.pop()
        if dentry is not None and dentry.type == DIRECTORY_TYPE:
            held.append((name, dentry))
        else:
            yield name, dentry
    yield from reversed(held)


def _not_later(txn: WithSnapshots, ino: int, start: bytes) -> Iterator[tuple[bytes, Dentry]]:
    """The entries that a scan after `start` misses: `start` itself, and for `a.txt` the directory `a`."""
    longest = start.partition(b"\0")[0][:NAME_MAX]
    for end in range(1, len(longest) + 1):
        if (end == len(start) or start[end] <= _SLASH) and (value := txn.get(keys.dentry(ino, name := start[:end]))):
            dentry = codec.decode_dentry(value)
            if place_of(name, dentry.type) >= start and not is_list(dentry.ino):
                yield name, dentry
