"""Answers ListSnapshots: the snapshots of a directory, or the *displaced* ones at and below a path. A snapshot is displaced if
its recorded path no longer leads to its directory, which was removed or moved. Only root and its owner of then see it there.
"""

from __future__ import annotations

import errno
import heapq
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, Final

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

_Selection = pb.ListSnapshots | pb.MeasureSnapshot


def page(txn: ReadTxn, guard: Guard | None, m: pb.ListSnapshots, response: pb.Response) -> None:
    """Answer ListSnapshots with one page."""
    work = 0
    for snapshot, is_selected in _candidates(txn, guard, m, (m.after or keys.U64_MAX) - 1, m.name):
        work += _SNAPSHOT_WORK + snapshot.path.count(b"/")
        if is_selected:
            work += _describe(txn, snapshot, _add_info(response, snapshot, m), b"", 0 if m.name else WORK)
        if work >= WORK:
            response.next_after = snapshot.number
            return
    response.eof = True


def _measure(txn: ReadTxn, guard: Guard | None, m: pb.MeasureSnapshot, response: pb.Response) -> None:
    for snapshot, is_selected in islice(_candidates(txn, guard, m, min(m.number, keys.U64_MAX - 1), b""), 1):
        if is_selected and snapshot.number == m.number:
            _describe(txn, snapshot, _add_info(response, snapshot, m), m.after, WORK)


def _schedule(txn: ReadTxn, _: Guard | None, m: pb.GetSchedule, response: pb.Response) -> None:
    directory = reads.getattr(txn, m.ino)
    require(txn, directory, EXEC, wire.decode_cred(m.cred))
    response.schedule.update(schedule.of_directory(txn, directory.volume, m.ino)._asdict())


#: By kind. The caller has checked access to the message's `ino`. An FsError leaves the response as it is.
ANSWERS: Final[dict[str, Callable[[ReadTxn, Guard | None, Any, pb.Response], None]]] = {
    "list_snapshots": page,
    "measure_snapshot": _measure,
    "get_schedule": _schedule,
}


def _add_info(response: pb.Response, snapshot: Snapshot, m: _Selection) -> pb.SnapshotInfo:
    """Add a description. Only a displaced snapshot shows its path: that of another may be outside the grant."""
    return response.snapshots.add(path=snapshot.path if m.displaced else b"")


def _candidates(txn: ReadTxn, guard: Guard | None, m: _Selection, last: int, name: bytes) -> Iterator[tuple[Snapshot, bool]]:
    """Yield the snapshots from the number `last` down, each with whether the request selects it."""
    directory, cred = reads.getattr(txn, m.ino), wire.decode_cred(m.cred)
    require(txn, directory, EXEC, cred)
    if m.recursive and cred.uid:  # the directories on the way to a snapshot may be closed to the user
        raise FsError(errno.EPERM, "only root can list the snapshots of a whole tree; name each directory instead")
    volume = directory.volume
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
    for number in heapq.merge(*numbers, reverse=True):
        one = catalog.known(txn, volume, number)
        yield one, name in (b"", one.name) and (not m.displaced or is_displaced(one))


def _is_within(path: bytes, top: bytes) -> bool:
    top = top.strip(b"/")
    return not top or (path.strip(b"/") + b"/").startswith(top + b"/")


def _describe(txn: ReadTxn, one: Snapshot, info: pb.SnapshotInfo, after: bytes, limit: int) -> int:
    """Fill in a snapshot's description, and return the work done."""
    info.number, info.name, info.created_ns = one.number, one.name, one.created_ns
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
