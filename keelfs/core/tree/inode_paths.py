"""Finds the paths of an inode. Inodes do not know their names, so this searches each directory above it, page by page."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from itertools import islice
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.context import load
from keelfs.core.inode import ancestors
from keelfs.core.txn import ReadTxn

_PAGE: Final = 256


def search(txn: ReadTxn, ino: int, limit: int) -> Iterator[bytes | None]:
    """Yield up to `limit` absolute paths of an inode in its volume. A removed inode has none, and a missing one raises ENOENT.

    This also yields None after each page, so that the caller can pause. The state may change at every yield, and a path that
    changes meanwhile may be left out.
    """
    inode = load(txn, ino)
    if inode.is_dir:
        path = (yield from _of_directory(txn, inode.volume, ino)) if inode.nlink else None
        yield None if path is None else path or b"/"
        return
    for parent in list(islice(ancestors.parents_of(txn, inode), limit)):
        base = (yield from _of_directory(txn, inode.volume, parent)) if limit else None
        if base is not None:
            for name in (yield from _names(txn, parent, ino, min(limit, inode.nlink))):
                limit -= 1
                yield base + b"/" + name


def _of_directory(txn: ReadTxn, volume: int, ino: int) -> Generator[None, None, bytes | None]:
    """Find a directory's path, in steps. It is empty for the root, and None in a tree that is being removed."""
    parts: list[bytes] = []
    while (value := txn.get(keys.inode(ino))) is not None and len(parts) in ancestors.LEVELS:
        parent = codec.decode_inode(ino, value).parent
        if not parent:
            return None if txn.get(keys.detached(volume, ino)) is not None else b"".join(reversed(parts))
        names = yield from _names(txn, parent, ino, 1)
        if not names:
            break
        parts.append(b"/" + names[0])
        ino = parent
    return None


def _names(txn: ReadTxn, parent: int, ino: int, limit: int) -> Generator[None, None, list[bytes]]:
    """At most `limit` names of an inode in a directory."""
    names: list[bytes] = []
    after = b""
    while len(names) < limit and (page := list(islice(txn.scan(keys.listings(parent), after), _PAGE))):
        names += [name for number, _, name in [codec.decode_listing(value) for _, value in page] if number == ino]
        after = page[-1][0]
        yield None
    return names[:limit]
