"""Answers ListSnapshots: the snapshots of a directory, or the *displaced* ones at and below a path. A snapshot is displaced if
its recorded path no longer leads to its directory, which was removed or moved. Only root and its owner of then see it there.
"""

from __future__ import annotations

import errno
import heapq
from typing import Final

from keelfs.core import codec, keys, reads
from keelfs.core.data import slices
from keelfs.core.errors import FsError
from keelfs.core.inode.permission import EXEC, is_owner, require
from keelfs.core.ops.snapshot import leads_to
from keelfs.core.snapshots import catalog, namespace, removal, schedule
from keelfs.core.snapshots.catalog import Scope, Snapshot
from keelfs.core.snapshots.view import SnapshotView
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.access.guard import Guard
from keelfs.protocol import wire
from keelfs.protos import meta_pb2 as pb

#: A page ends after about this many reads of the state. Counting what one snapshot frees may take as many again.
WORK: Final = 1500
_SNAPSHOT_WORK: Final = 10
_KEY_MAX: Final = 64


def page(txn: ReadTxn, guard: Guard | None, m: pb.ListSnapshots, response: pb.Response) -> None:
    """Answer ListSnapshots with one page. The caller has checked access to `m.ino`. An FsError leaves `response` as it is."""
    directory, cred = reads.getattr(txn, m.ino), wire.decode_cred(m.cred)
    require(txn, directory, EXEC, cred)
    if m.recursive and cred.uid:  # the directories on the way to a snapshot may be closed to the user
        raise FsError(errno.EPERM, "only root can list the snapshots of a whole tree; name each directory instead")
    volume, last, work = directory.volume, (m.after or keys.U64_MAX) - 1, 0
    root = reads.volume(txn, volume).root

    def is_displaced(one: Snapshot) -> bool:
        tops = (m.displaced, b"" if guard is None else guard.grant.path)
        if one.scope is not Scope.USER or not one.path or not all(_is_within(one.path, top) for top in tops):
            return False
        then = SnapshotView(txn, one).inode(one.directory)
        if then is None or (not cred.skip_checks and not is_owner(then, cred)) or (guard and not guard.subtree.owns(then)):
            return False
        if guard is not None and not guard.subtree.shows(one):  # its directory was moved out of the grant
            return False
        return m.recursive or leads_to(txn, root, one.path) != one.directory

    if m.displaced:
        numbers = [catalog.numbers(txn, volume, last=last)]
    else:
        numbers = [catalog.numbers(txn, volume, m.ino, scope, last) for scope in (Scope.USER, Scope.BACKUP)]
        response.schedule.update(schedule.of_directory(txn, volume, m.ino)._asdict())
    for number in heapq.merge(*numbers, reverse=True):
        one = catalog.known(txn, volume, number)
        work += _SNAPSHOT_WORK + one.path.count(b"/")
        if m.name in (b"", one.name) and (not m.displaced or is_displaced(one)):
            work += _describe(txn, one, response.snapshots.add(), m.frees_after, WORK if m.frees_after or not m.name else 0)
            if not m.displaced:  # where it was then may be outside the grant
                response.snapshots[-1].path = b""
        if work >= WORK or m.frees_after:
            response.first = number
            return
    response.eof = True


def _is_within(path: bytes, top: bytes) -> bool:
    top = top.strip(b"/")
    return not top or (path.strip(b"/") + b"/").startswith(top + b"/")


def _describe(txn: ReadTxn, one: Snapshot, info: pb.SnapshotInfo, after: bytes, limit: int) -> int:
    """Fill in a snapshot's description, and return the work done."""
    info.number, info.name, info.path, info.created_ns = one.number, one.name, one.path, one.created_ns
    info.period, info.backup, info.root = one.period, one.scope is Scope.BACKUP, namespace.root_of(one)
    info.holds.extend(one.holds)
    if (value := SnapshotView(txn, one).get(keys.tree(one.directory))) is not None:
        account = codec.decode_account(value)
        info.size, info.files, info.directories = account.bytes, account.files, account.dirs
    info.kept_bytes, info.kept_inodes = catalog.space(txn, one.volume, one.number)
    dropped, info.frees_next, work = removal.would_drop(txn, one.volume, one.number, after[:_KEY_MAX], limit)
    for held, count in dropped.items():
        if count >= (owners := slices.further_owners(txn, held.slice) + 1):
            info.frees += held.size
        elif after or info.frees_next:
            info.shared.add(slice=held.slice, size=held.size, dropped=count, owners=owners)
    return work
