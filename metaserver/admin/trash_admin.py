"""Removes whole trees, and answers the calls with which the commands of 0.5.0 list the trash and restore (see trash/).

The caller of RemoveTree names the user, so that `keelfs file remove` can do no more than that user may.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import AsyncGenerator, Iterator
from typing import Final

from keelfs.core import entry as ops
from keelfs.core import keys, reads
from keelfs.core.errors import FsError
from keelfs.core.inode.inode_flags import TRASH
from keelfs.core.model import NAME_MAX, RENAME_RESTORE, Ino, Volume
from keelfs.core.reads import ListingEntry
from keelfs.core.space import quotas
from keelfs.core.tree import trash
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.activity.claims import removed_claim
from keelfs.metaserver.admin import junction_admin
from keelfs.metaserver.admin.call import Call
from keelfs.metaserver.background.trashed_trees import MOVES_STEP, listing_page, moves_per_entry
from keelfs.metaserver.errors import AdminError, require_success
from keelfs.metaserver.lease.claims import Claims
from keelfs.metaserver.replica.writes import Writes
from keelfs.protocol import wire
from keelfs.protos import admin_pb2

PAGE: Final = 500
MOVES_MAX: Final = 1000


def remover(request: admin_pb2.RemoveTreeRequest, call: Call) -> ops.Cred:
    """Authorize a removal, and return the credentials with which it runs. Raises AdminError, Denied and FsError."""
    if len(request.path) > wire.PATH_BYTES_MAX or len(request.groups) > wire.GROUPS_MAX:
        raise AdminError(errno.ENAMETOOLONG, "bad-path", "the path is too long, or there are too many groups")
    claimed = ops.Cred(request.uid, request.gid, tuple(request.groups))
    return claimed if call.tenant is None else call.tenant.remover(request, claimed)


async def remove_tree(
    txn: ReadTxn, writes: Writes, volume: Volume, request: admin_pb2.RemoveTreeRequest, call: Call, claims: Claims
) -> admin_pb2.RemoveTreeReply:
    """Remove a file or tree by path. Raises AdminError and FsError."""
    parent_path, _, name = request.path.strip(b"/").rpartition(b"/")
    if not name:
        raise AdminError(errno.EBUSY, "root", "this is the root of a volume; `keelfs volume destroy` removes the volume")
    cred = remover(request, call)
    parent = reads.at_path(txn, volume.root, parent_path)
    names = request.path.strip(b"/").split(b"/")
    inode = reads.lookup_in_path(txn, parent.ino, names, len(names))
    if request.ino and request.ino != inode.ino:
        raise FsError(errno.ESTALE, "the path now resolves to another file or directory")
    account = quotas.of_directory(txn, inode.ino) if inode.is_dir else None
    if account is not None and (attached := await anext(junction_admin.below(txn, volume.id, inode.ino), None)):
        raise FsError(errno.EBUSY, f"volume {attached[0]!r} is attached in this tree; detach it with `keelfs volume detach`")
    claims.require_settled(volume.id, (parent.ino,), tree=inode.ino if inode.is_dir else 0)
    result = await writes.call(ops.RemoveTree(parent.ino, name, request.skip_trash, cred), by=call.identity)
    require_success(result)
    return admin_pb2.RemoveTreeReply(
        ino=inode.ino,
        files=account.files if account is not None else 1,
        directories=account.dirs + 1 if account is not None else 0,
        bytes=account.bytes if account is not None else inode.allocated,
        kept=bool(result.arrivals),
    )


async def pages(txn: ReadTxn, volume: Volume) -> AsyncGenerator[admin_pb2.TrashPage]:
    """Everything in the trash, oldest hour first. Files added or removed meanwhile may be missing."""
    trash_root = trash.of_volume(txn, volume.id)
    for hour in _entries(txn, trash_root.ino) if trash_root is not None else ():
        for owner in _entries(txn, hour.dentry.ino):
            after = 0
            while after >= 0:
                entries, after = listing_page(txn, owner.dentry.ino, after, PAGE)
                trash_entries = [_trashed(txn, entry) for entry in entries]
                yield admin_pb2.TrashPage(
                    hour=hour.name.decode(), uid=int(owner.name), directory=owner.dentry.ino, entries=trash_entries
                )
                await asyncio.sleep(0)


def _entries(txn: ReadTxn, directory: int) -> Iterator[ListingEntry]:
    """Yield the entries of one of the trash's own directories, page by page. The state may change between two entries."""
    after = 0
    while after >= 0:
        entries, after = listing_page(txn, directory, after, PAGE)
        yield from entries


def _trashed(txn: ReadTxn, entry: ListingEntry) -> admin_pb2.TrashEntry:
    assert entry.inode is not None
    parent, name = trash.origin_of(entry.name, txn.get(keys.xattr(entry.dentry.ino, trash.FULL_NAME)))
    return admin_pb2.TrashEntry(
        entry=entry.name,
        ino=entry.dentry.ino,
        parent=parent,
        name=name,
        attr=wire.encode_attr(entry.inode),
        claim=removed_claim(txn, entry.inode),
    )


async def restore(
    txn: ReadTxn, writes: Writes, volume: Volume, request: admin_pb2.RestoreRequest, by: str, claims: Claims
) -> admin_pb2.RestoreReply:
    """Move files out of the trash, or to another directory within it, without replacing anything. Returns one result for
    each."""
    if len(request.moves) > MOVES_MAX:
        raise AdminError(errno.E2BIG, "too-many", f"{len(request.moves)} moves at a time; the limit is {MOVES_MAX}")
    claims.require_settled(volume.id, [move.parent for move in request.moves])
    outcomes: list[ops.Result] = []
    while moves := request.moves[len(outcomes) : len(outcomes) + MOVES_STEP]:
        count = moves_per_entry(txn, [move.parent for move in moves])
        outcomes += await asyncio.gather(*[_move(txn, writes, volume, move, by) for move in moves[:count]])
    return admin_pb2.RestoreReply(
        moved=[admin_pb2.RestoreResult(errno=outcome.errno, detail=outcome.detail) for outcome in outcomes]
    )


async def _move(txn: ReadTxn, writes: Writes, volume: Volume, move: admin_pb2.RestoreMove, by: str) -> ops.Result:
    """Rename an entry out of the trash.

    `restore` runs a batch of these calls concurrently, so that the renames share one log entry and keep their order.
    """
    try:
        source, target = reads.getattr(txn, move.directory), reads.getattr(txn, move.parent)
    except FsError as error:
        return ops.Result(error.errno, error.detail)
    if not source.flags & TRASH or {source.volume, target.volume} != {volume.id}:
        return ops.Result(errno.EINVAL, f"directory {move.directory} is not in the volume's trash")
    return await move_out(writes, ops.Rename(source.ino, move.entry, target.ino, move.name, RENAME_RESTORE, ops.ROOT), by)


async def move_out(writes: Writes, rename: ops.Rename, by: str) -> ops.Result:
    """Log a rename out of the trash."""
    result = await writes.call(rename, by=by)
    if not result.errno and len(rename.name) == NAME_MAX and result.inode is not None:
        # Remove the xattr that holds the full name of a truncated entry. ENODATA is ignored, because it means that the name fit
        # exactly.
        await writes.call(ops.RemoveXattr(Ino(result.inode.ino), trash.FULL_NAME, ops.ROOT))
    return result
