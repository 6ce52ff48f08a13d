"""Describes an inode for `keelfs file info`: its paths, its objects, and the mounts that hold it."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from typing import Final

from keelfs.base.paced import paced
from keelfs.core import keys, reads
from keelfs.core.data.extents import decode
from keelfs.core.inode.permission import READ
from keelfs.core.lifecycle import slice_classes
from keelfs.core.lifecycle.classes import StoreClasses
from keelfs.core.lifecycle.uses import UseMap
from keelfs.core.model import CHUNK_BYTES, ORIGIN_SHIFT, ZEROS, Extent, Inode, Volume
from keelfs.core.paging import Paged
from keelfs.core.settings import block_bytes_of
from keelfs.core.tree import inode_paths
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.admin.tenant import GrantScope
from keelfs.metaserver.leader.elected_state import ElectedState
from keelfs.metaserver.settings import has_sources
from keelfs.protocol import wire
from keelfs.protos import admin_pb2

CHUNKS_SHOWN_MAX: Final = 4096
EXTENTS_SHOWN_MAX: Final = 20_000
MOUNTS_SHOWN_MAX: Final = 10
PATHS_SHOWN_MAX: Final = 16
PATHS_BYTES_MAX: Final = 1 << 20


async def described(
    txn: ReadTxn, inode: Inode, leader_state: ElectedState, scope: GrantScope | None
) -> admin_pb2.InodeInfoReply:
    """Describe an inode; with `scope`, only as far as that mount grant may see it."""
    is_session = scope is not None and scope.is_session
    names = [name for name in reads.listxattr(txn, inode.ino) if not (is_session and name.startswith(b"trusted."))]
    reply = admin_pb2.InodeInfoReply(attr=wire.encode_attr(inode), xattr_names=names)
    reply.read_day = UseMap(txn, inode.volume).day(inode.ino)
    if inode.is_symlink:
        reply.symlink = reads.readlink(txn, inode.ino)
    elif inode.is_reg and (scope is None or scope.subtree.permits(inode, READ)):
        volume = reads.volume(txn, inode.volume)
        await _add_chunks(txn, reply, inode, volume)
        await _add_classes(txn, reply, inode, volume)
        if has_sources(volume.settings_json) and not is_session:  # a mount's user has no access to the store
            reply.settings_json = volume.settings_json
    reply.paths.extend(await _paths(txn, inode.ino, scope))
    reply.open_by = leader_state.tables.open_files.count_of_inode(inode.ino)
    directory = inode.ino if inode.is_dir else inode.parent
    if blocker := leader_state.sessions.get(leader_state.leases.claims.blocker(inode.volume, [directory])):
        leaseholder = f"{blocker.client} (session {blocker.id})" if scope is None else "a mount"
        reply.leased_to = f"{leaseholder}, which does not answer"
        reply.leased_directory = next(iter(await _paths(txn, directory, scope)), b"")
    elif (held := leader_state.leases.leaseholder(inode)) is not None:
        reply.leased_to = held.client if scope is None else "a mount"
        reply.leased_directory = next(iter(await _paths(txn, held.directory, scope)), b"")
    else:
        sessions = list(filter(None, map(leader_state.sessions.get, leader_state.tables.interest.watchers(inode))))
        reply.shared_by = len(sessions)
        clients = sorted(one.client for one in sessions if scope is None or scope.is_own(one.identity))
        reply.shared_with.extend(clients[:MOUNTS_SHOWN_MAX])
    return reply


async def _paths(txn: ReadTxn, ino: int, scope: GrantScope | None) -> list[bytes]:
    found: list[bytes] = []
    async for path in paced(inode_paths.search(txn, ino, PATHS_SHOWN_MAX)):
        if path is not None and (scope is None or scope.lists(path)):
            found.append(path)
            if sum(map(len, found)) > PATHS_BYTES_MAX:
                break
    return found


async def _add_chunks(txn: ReadTxn, reply: admin_pb2.InodeInfoReply, inode: Inode, volume: Volume) -> None:
    """Add the chunks that have extents, up to a readable number. The file may change between two of them."""
    size = block_bytes_of(volume.settings_json)
    spanned = -(-inode.size // CHUNK_BYTES)
    shown = extents = first = 0
    while first < spanned:
        part = reads.read_slices(txn, inode.ino, first, min(64, spanned - first))
        shared = reads.shared_slices(txn, part)
        async for index, found in paced(sorted(part.chunks.items())):
            shown += 1
            extents += len(found)
            if shown > CHUNKS_SHOWN_MAX or extents > EXTENTS_SHOWN_MAX:
                reply.truncated = True
                return
            chunk = reply.chunks.add(index=index)
            async for e in paced(found):
                objects = [] if e.inline or e.slice == ZEROS else object_keys(*named(volume, e), size)
                added = chunk.extents.add(
                    pos=e.pos, len=e.length, slice=e.slice, off=e.off, size=e.size, inline=e.inline, objects=objects
                )
                added.owners = shared.get(e.slice, 1)
        first += part.covered
        await asyncio.sleep(0)
        if first >= 64 * CHUNKS_SHOWN_MAX:  # a file that is nearly all hole
            reply.truncated = first < spanned
            return


async def _add_classes(txn: ReadTxn, reply: admin_pb2.InodeInfoReply, inode: Inode, volume: Volume) -> None:
    """Add how much of the file is in each storage class, as far as the state knows."""
    classes, sizes = StoreClasses.of(volume.settings_json), Counter[tuple[str, str]]()
    chunks = Paged(txn).scan(keys.chunks(inode.ino)) if len(classes.known) > 1 else ()
    async for extent in paced(one for _, value in chunks for one in decode(value)):
        if extent.inline or extent.slice == ZEROS:
            continue
        present = classes.named(slice_classes.class_of(txn, extent.slice))
        if (change := slice_classes.change_of(txn, volume.id, extent.slice)) is not None:
            state = f"moving to {change.name}" if change.name else "being recalled"
        else:
            state = "archived" if present.is_archive else "online"
        sizes[present.name, state] += extent.length
    reply.classes.extend(admin_pb2.ClassInfo(name=name, state=state, bytes=size) for (name, state), size in sizes.items())


def named(volume: Volume, extent: Extent) -> tuple[str, Extent]:
    """The prefix of an extent's objects, and the extent with the slice's number there (docs/operations/dumps.md)."""
    settings = json.loads(volume.settings_json or "{}")
    origin, number = extent.slice >> ORIGIN_SHIFT, extent.slice & (1 << ORIGIN_SHIFT) - 1
    prefix = settings["origins"][str(origin)]["prefix"] if origin else settings.get("prefix", volume.name)
    return prefix, extent._replace(slice=number)


def object_keys(volume: str, extent: Extent, block: int) -> list[str]:
    """The objects that hold an extent's bytes (ARCHITECTURE.md, File data)."""
    number = extent.slice
    prefix = f"{volume}/chunks/{number // 1_000_000}/{number // 1000}/{number}"
    first, last = extent.off // block, (extent.off + extent.length - 1) // block
    return [f"{prefix}_{index}_{min(block, extent.size - index * block)}" for index in range(first, last + 1)]
