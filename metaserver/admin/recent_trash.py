"""One page of a volume's trash, the newest removals first, at a cost that does not depend on the size of the trash.

The trash has three levels: a directory for each hour, in it one for each user, and in that the removed entries
(core/tree/trash.py). A position consists of one readdir cookie for each level.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from keelfs.core import codec, keys
from keelfs.core.footprint import find
from keelfs.core.inode.inode_flags import TRASH
from keelfs.core.model import FIRST_COOKIE, Volume
from keelfs.core.space import quotas
from keelfs.core.tree import trash
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.activity import claims
from keelfs.metaserver.replica.directory_paths import DirectoryPaths
from keelfs.protos import admin_pb2

SHOWN_MAX: Final = 50
# The most trash entries that are read for one page. The same limit applies to the directory entries that are read to find their
# paths.
READ_MAX: Final = 50_000
_STEP: Final = 500
_LEVELS: Final = 3


class _DirEntry(NamedTuple):
    cookie: int
    ino: int
    name: bytes


async def page(txn: ReadTxn, volume: Volume, request: admin_pb2.RecentTrashRequest) -> admin_pb2.RecentTrashReply:
    trash_root = trash.of_volume(txn, volume.id)
    if trash_root is None:
        return admin_pb2.RecentTrashReply()
    account = quotas.of_directory(txn, trash_root.ino)
    reply = admin_pb2.RecentTrashReply(bytes=account.bytes, inodes=account.files + account.dirs)
    is_removed = functools.cache(functools.partial(_is_removed, txn))
    search, parents = request.search.lower(), list[int]()
    for count, (hour, owner, entry) in enumerate(_walk(txn, trash_root.ino, request.start[:_LEVELS], _LEVELS), 1):
        if count > READ_MAX or len(parents) == SHOWN_MAX:
            reply.next.extend((hour.cookie, owner.cookie, entry.cookie))
            break
        parent, name = trash.origin_of(entry.name, None)
        if search:
            matches = search in name.lower() or search in claims.mark_of(txn, entry.ino).claim.encode()
        else:
            matches = not is_removed(parent)
        if matches and _add(txn, reply, hour, owner, entry):
            parents.append(parent)
        if count % _STEP == 0:
            await asyncio.sleep(0)
    paths = await DirectoryPaths(txn, entries_max=READ_MAX).of(parents)
    for row, parent in zip(reply.entries, parents, strict=True):
        row.directory = paths[parent]
    return reply


def _add(txn: ReadTxn, reply: admin_pb2.RecentTrashReply, hour: _DirEntry, owner: _DirEntry, entry: _DirEntry) -> bool:
    """Add an entry of the trash to the reply. False if it has been deleted meanwhile."""
    inode = find(txn, entry.ino)
    if inode is not None:
        reply.entries.add(
            entry=entry.name,
            name=trash.origin_of(entry.name, txn.get(keys.xattr(entry.ino, trash.FULL_NAME)))[1],
            hour=hour.name.decode(),
            uid=int(owner.name),
            is_directory=inode.is_dir,
            bytes=quotas.of_directory(txn, inode.ino).bytes if inode.is_dir else inode.size,
            claim=claims.removed_claim(txn, inode),
        )
    return inode is not None


def _is_removed(txn: ReadTxn, directory: int) -> bool:
    """Whether a directory is itself an entry of the trash."""
    inode = find(txn, directory)
    parent = find(txn, inode.parent) if inode is not None and inode.parent else None
    return parent is not None and bool(parent.flags & TRASH)


def _walk(txn: ReadTxn, directory: int, start: Sequence[int], levels: int) -> Iterator[tuple[_DirEntry, ...]]:
    """Yield the entries that are `levels` deep, going backwards from the position `start`.

    Each is yielded as a tuple of its ancestors and itself.
    """
    for entry in _backwards(txn, directory, start[0] if start else None):
        if levels == 1:
            yield (entry,)
        else:
            resumed = start[1:] if start and start[0] == entry.cookie else ()
            for below in _walk(txn, entry.ino, resumed, levels - 1):
                yield (entry, *below)


def _backwards(txn: ReadTxn, directory: int, last: int | None) -> Iterator[_DirEntry]:
    """Yield a directory's entries backwards. Scans go only forwards, so this reads one range of cookies at a time."""
    inode = find(txn, directory)
    end = 0
    if inode is not None:
        end = inode.next_cookie if last is None else min(inode.next_cookie, last + 1)
    # Stop at the oldest remaining entry, because earlier cookies belong to evicted entries.
    first = next((keys.number_at(key, 9) for key, _ in txn.scan(keys.listings(directory))), end)
    for top in range(end, first, -_STEP):
        removals = []
        for key, value in txn.scan(keys.listings(directory), keys.listing(directory, max(top - _STEP, FIRST_COOKIE) - 1)):
            if (cookie := keys.number_at(key, 9)) >= top:
                break
            ino, _, name = codec.decode_listing(value)
            removals.append(_DirEntry(cookie, ino, name))
        yield from reversed(removals)
