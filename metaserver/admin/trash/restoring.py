"""Answers RestoreRemoved, for the command and the dashboard alike.

Everything that could refuse a move is checked before the first one. Only a change by somebody else during the restore, or the
loss of the leader, can stop it halfway. The caller then gets an error, and the same restore brings back the rest.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import batched
from typing import Final, NamedTuple

from keelfs.base.paced import paced
from keelfs.core import entry as ops
from keelfs.core import reads
from keelfs.core.errors import FsError
from keelfs.core.footprint import find
from keelfs.core.inode.inode_flags import JUNCTION
from keelfs.core.inode.protection import Losses
from keelfs.core.model import RENAME_RESTORE, Ino, Inode
from keelfs.core.naming import MAKE, require_name
from keelfs.core.tree import directory, trash
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.access.trash_rights import TrashRights
from keelfs.metaserver.admin.trash import prechecks, scanning
from keelfs.metaserver.admin.trash.former_paths import UNKNOWN, FormerPaths, KnownNames, is_within, joined, label_of
from keelfs.metaserver.admin.trash.hard_links import RemovedLinks
from keelfs.metaserver.admin.trash.memory import Share
from keelfs.metaserver.admin.trash.planning import Move, Place, Plan, RestoreRefused
from keelfs.metaserver.admin.trash.selecting import Contents, Version, Versions
from keelfs.metaserver.admin.trash_admin import move_out
from keelfs.metaserver.background.trashed_trees import MOVES_STEP, moves_per_entry
from keelfs.metaserver.changelog.log import Changelog
from keelfs.metaserver.errors import AdminError
from keelfs.metaserver.lease.claims import Claims
from keelfs.metaserver.replica.writes import Writes
from keelfs.protos import admin_pb2
from keelfs.raft.errors import ReplicationError

#: A reply has at most this many bytes of skipped paths, and as many of lost links.
_NAMED_BYTES_MAX: Final = 128 << 10


class _Wanted(NamedTuple):
    """A requested path, its chosen version in the trash, and the directory that has the path now."""

    path: bytes
    version: Version | None
    live: Version | None


class Restore:
    """One restore. `by` is the caller's identity."""

    def __init__(
        self,
        txn: ReadTxn,
        writes: Writes,
        rights: TrashRights,
        names: KnownNames,
        log: Changelog | None,
        memory: Share,
        by: str,
    ) -> None:
        self._txn = txn
        self._writes = writes
        self._rights = rights
        self._names = names
        self._by = by
        self._memory = memory
        self._links = RemovedLinks(txn, rights.top.volume, log, memory, writes.now_ns, writes.wall_ns)
        self._cred = ops.Cred(rights.cred.uid, rights.cred.gid, skip_checks=True)
        self._reply = admin_pb2.RestoreRemovedReply(is_filtered=bool(rights.cred.uid))
        self._paths = FormerPaths(txn, rights, names)

    async def run(
        self, request: admin_pb2.RestoreRemovedRequest, to: Inode | None, now_ns: int, claims: Claims
    ) -> admin_pb2.RestoreRemovedReply:
        """Restore the request's paths. Raises FsError for a bad request, AdminError if it is cut off, and Blocked."""
        txn, reply, volume = self._txn, self._reply, self._rights.top.volume
        _require_valid(txn, request, to)
        self._paths = FormerPaths(txn, self._rights, self._names, request.paths[0].strip(b"/"))
        wanted, contents = await self._select(request, has_to=to is not None), Contents(txn, self._memory)
        plan = Plan(txn, self._rights, contents, self._links, self._memory, to)
        tops = {one.inode.ino for path in wanted for one in path[1:] if isinstance(one, Version) and one.inode.is_dir}
        if tops:
            await contents.read(volume, tops)
            await self._links.read(contents.directories)
        try:
            await self._plan(plan, wanted, request.name)
            if reply.missing:
                return reply
            await plan.finish()
            if plan.moves:
                await prechecks.require_room(txn, volume, plan.moves, now_ns)
            elif plan.skipped and not plan.links:
                raise RestoreRefused(plan.skipped[0], errno.EEXIST)
            changed = {ino for move in plan.moves for ino in (move.source, move.target.ino)}
            claims.require_settled(volume, changed | {link.target.ino for link in plan.links})
            reply.skipped, reply.is_incomplete = len(plan.skipped), plan.is_incomplete
            reply.may_lack_links = plan.may_lack_links
            reply.skipped_paths.extend(await self._first_paths(plan.skipped))
            await _to_the_end(asyncio.ensure_future(self._apply(plan)))
        except RestoreRefused as refusal:
            path = await self._path(refusal.place)
            reply.failure.CopyFrom(admin_pb2.RestoreFailure(path=path, errno=refusal.errno, detail=refusal.detail))
        except ReplicationError as error:
            # Clients repeat a call that a former leader refuses. The repeated one would find its paths in place, and might
            # choose older versions.
            problem = f"the restore was cut off ({error}), and may have brought back only a part"
            raise AdminError(errno.EAGAIN, "interrupted", f"{problem}; the rest is still in the trash, so repeat it") from error
        return reply

    async def _select(self, request: admin_pb2.RestoreRemovedRequest, *, has_to: bool) -> list[_Wanted]:
        paths = sorted({path.strip(b"/") for path in request.paths})  # directories come before their contents
        is_everything = (has_to and b"" in paths) or UNKNOWN in paths
        versions, wanted = Versions(self._txn, self._rights, self._memory), list[_Wanted]()
        await versions.read(paths, with_homeless=is_everything)
        for path in paths:
            found = await versions.of(path)
            version = next((one for one in found if one.turn and request.version in (0, one.inode.ino)), None)
            live = next((one for one in found if not one.turn and one.inode.is_dir), None)
            if request.version or request.name or (version is not None and not version.inode.is_dir):
                # Only the chosen version is restored. It is live if an earlier restore of it has stopped halfway.
                live = live if live is not None and live.inode.ino == request.version else None
            if path != UNKNOWN or version or live or not versions.homeless:
                wanted.append(_Wanted(path, version, live))
        newest = {one.name: one for one in sorted(versions.homeless, key=lambda one: one.turn)} if is_everything else {}
        return wanted + [_Wanted(joined(UNKNOWN, name), version, None) for name, version in newest.items()]

    async def _plan(self, plan: Plan, wanted: Sequence[_Wanted], name: bytes) -> None:
        found: list[bytes] = []
        async for path, version, live in paced(wanted):
            before = len(plan.moves), len(plan.skipped), len(plan.links)
            await plan.add(version, live, name)
            if version is not None or (len(plan.moves), len(plan.skipped), len(plan.links)) != before:
                found.append(path)
            elif live is None or (path and not any(is_within(path, other) for other in found)) or len(wanted) == 1:
                self._reply.missing.append(path)

    async def _path(self, place: Place) -> bytes:
        above = await self._paths.of(place.directory)
        return joined(UNKNOWN if above is None else above, place.name)

    async def _first_paths(self, places: Sequence[Place]) -> list[bytes]:
        paths, size = list[bytes](), 0
        async for place in paced(places):
            if size > _NAMED_BYTES_MAX:
                break
            paths.append(await self._path(place))
            size += len(paths[-1]) + 2
        return paths

    async def _apply(self, plan: Plan) -> None:
        losses = Losses()
        for moves in _steps(self._txn, plan.moves):
            results = await asyncio.gather(*map(self._move, moves))
            self._reply.restored += sum(not result.errno for result in results)
            for move, result in zip(moves, results, strict=True):
                if result.detail and not result.errno:
                    self._reply.losses = losses.add_encoded(result.detail, await self._path(move.place)).encode()
            for move, result in zip(moves, results, strict=True):
                if result.errno:
                    raise RestoreRefused(move.place, result.errno, "" if result.errno == errno.EEXIST else result.detail)
        await self._link(plan)
        await self._drop_merged(plan.merged)

    async def _link(self, plan: Plan) -> None:
        lost, done = [*plan.lost_links], 0
        while links := plan.links[done : done + MOVES_STEP]:
            links = links[: moves_per_entry(self._txn, [link.target.ino for link in links])]
            changes = [ops.Link(Ino(link.removed.ino), Ino(link.target.ino), link.place.name, self._cred) for link in links]
            results = await asyncio.gather(*[self._writes.call(change, by=self._by) for change in changes])
            lost += [link.place for link, result in zip(links, results, strict=True) if result.errno]
            self._reply.restored += sum(not result.errno for result in results)
            done += len(links)
        self._reply.lost_links = len(lost)
        self._reply.lost_link_paths.extend(await self._first_paths(lost))

    async def _move(self, move: Move) -> ops.Result:
        present = directory.find(self._txn, move.source, move.label)
        if present is None or present.ino != move.ino:
            return ops.Result(errno.EAGAIN, "it has just left the trash")
        rename = ops.Rename(Ino(move.source), move.label, Ino(move.target.ino), move.name, RENAME_RESTORE, self._cred)
        return await move_out(self._writes, rename, self._by)

    async def _drop_merged(self, merged: Mapping[int, bytes]) -> None:
        """Delete the merged directories that have nothing left in the trash, because they would look like removed trees."""
        txn, needed = self._txn, set[int]()
        if not merged:
            return
        async for entry in paced(scanning.labels(txn, self._rights.top.volume)):
            if entry.ino not in merged and (parent := trash.origin_of(entry.name, None)[0]) in merged:
                needed.add(parent)
        levels: dict[int, list[int]] = defaultdict(list)
        depths: dict[int, int] = {}
        async for inode in paced(filter(None, (find(txn, ino) for ino in merged))):
            depths[inode.ino] = depths.get(trash.former_parent(txn, inode), 0) + 1
            levels[depths[inode.ino]].append(inode.ino)
        for depth in sorted(levels, reverse=True):
            for batch in batched(levels[depth], MOVES_STEP, strict=False):
                needed.update(await asyncio.gather(*[self._drop(ino, merged[ino], is_needed=ino in needed) for ino in batch]))

    async def _drop(self, ino: int, name: bytes, *, is_needed: bool) -> int:
        """Delete a merged directory. If it has to stay, return its former parent, which must stay too."""
        txn = self._txn
        if (inode := find(txn, ino)) is None:
            return 0
        parent, label = trash.former_parent(txn, inode), label_of(txn, inode)
        if is_needed or not directory.is_empty(txn, ino) or (label is not None and not self._rights.shows(inode)):
            return parent
        result = await self._writes.call(ops.RemoveTree(Ino(inode.parent), label or name, False, self._cred), by=self._by)
        return parent if result.errno else 0


def _require_valid(txn: ReadTxn, request: admin_pb2.RestoreRemovedRequest, to: Inode | None) -> None:
    if len(request.paths) > 1 and (request.version or request.name):
        raise FsError(errno.EINVAL, "a version or a new name is for one path; restore the paths one by one")
    if request.name:
        require_name(request.name, MAKE)
    if to is not None and not to.is_dir:
        raise FsError(errno.ENOTDIR, "the destination is not a directory; name one that exists")
    if to is not None and (to.flags & JUNCTION or reads.is_removed(txn, to._replace(parent=to.ino))):
        raise FsError(errno.EINVAL, "the destination is in the trash, or in another volume; name another directory")


def _steps(txn: ReadTxn, moves: Sequence[Move]) -> Iterator[Sequence[Move]]:
    """Split the moves into log entries. A directory is back before anything moves into it, so a failure strands nothing."""
    start = 0
    while start < len(moves):
        ready = []
        for move in moves[start : start + MOVES_STEP]:
            if move.target.after is not None and move.target.after >= start:
                break
            ready.append(move)
        count = moves_per_entry(txn, [move.target.ino for move in ready])
        yield ready[:count]
        start += count


async def _to_the_end(moving: asyncio.Future[None]) -> None:
    """Wait for the moves, even if the caller has gone away, so that Ctrl-C leaves no half of a tree."""
    try:
        await asyncio.shield(moving)
    except asyncio.CancelledError:
        with contextlib.suppress(RestoreRefused, ReplicationError):
            await moving
        raise
