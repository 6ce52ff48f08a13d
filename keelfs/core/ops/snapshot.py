"""Operations on snapshots and schedules. Result: first (the snapshot's number), inode (its directory, if that exists).

Creating a snapshot writes a few records, whatever the size of the tree. The snapshot shows the state at the end of this entry.
Deleting it makes it invisible at once, and Sweep then frees the data that nothing else refers to. A snapshot outlives its
directory.

The caller must be root or own the directory. Only the service may create the hidden snapshots for backups and for its own
tasks, whose scope is not USER.
"""

from __future__ import annotations

import errno
import re
from itertools import chain
from typing import Final

from keelfs.base.shares import leaves_reserve, reserve_of
from keelfs.core import codec, former_barriers, keys, numbers
from keelfs.core.cluster import formats
from keelfs.core.context import Context, load_for, load_volume
from keelfs.core.entry import CreateSnapshot, Cred, DeleteSnapshot, HoldSnapshot, Result, ScheduleSnapshots
from keelfs.core.errors import FsError
from keelfs.core.inode.permission import is_owner
from keelfs.core.inode.usage import ledger
from keelfs.core.model import GRANT_DEPTH_MAX, Inode
from keelfs.core.naming import MAKE, require_name
from keelfs.core.settings import user_snapshots
from keelfs.core.snapshots import catalog, namespace, schedule
from keelfs.core.snapshots.catalog import ANYWHERE, SLOTS, Scope, Snapshot
from keelfs.core.snapshots.view import SnapshotView
from keelfs.core.space import budgets
from keelfs.core.tree import directory
from keelfs.core.txn import ReadTxn, WriteTxn

DIRECTORY_MAX: Final = 1024
#: The maximum number of user snapshots in a volume. The rest of the volume's snapshot slots (catalog.SLOTS) are left for the
#: service's own snapshots, and for deleted ones that still await removal.
VOLUME_MAX: Final = 30_000
HOLDS_MAX: Final = 16
_HOLD: Final = re.compile(r"[\w.:/@-]{1,128}", re.ASCII)


def create(txn: WriteTxn, ctx: Context, op: CreateSnapshot) -> Result:
    """Create a snapshot.

    Raises ENOTDIR, EPERM or EEXIST. Also raises ENOENT if the directory was removed, and EDQUOT if a quota or a limit on
    snapshots is reached.
    """
    inode = load_for(txn, ctx, op.ino)
    if op.scope not in tuple(Scope) or (ctx.session and (op.scope or op.period not in ("", schedule.UNDO))):
        raise FsError(errno.EINVAL, "only the service creates snapshots for schedules, backups and its own tasks")
    scope = Scope(op.scope)
    root = load_volume(txn, inode.volume).root
    if not inode.is_dir:
        raise FsError(errno.ENOTDIR, f"inode {inode.ino} is not a directory")
    _require_owner(inode, op.cred)
    require_name(op.name, MAKE)
    if catalog.by_name(txn, inode.volume, inode.ino, op.name) is not None:
        raise FsError(errno.EEXIST, "the directory has a snapshot of that name; choose another name, or delete it")
    if not inode.nlink or (scope is not Scope.TASK and ctx.accounting.above(inode.ino)[-1] != root):
        raise FsError(errno.ENOENT, f"directory {inode.ino} was removed")
    creator = _creator(txn, ctx, op, inode) if scope is Scope.USER else 0
    if scope is Scope.USER:
        _require_capacity(txn, inode, creator)
        _require_user_limit(txn, inode.volume, op.cred.uid)
    if scope is Scope.USER and not namespace.is_live(numbers.counter(txn, keys.NEXT_INO)):
        raise FsError(errno.EOVERFLOW, "the inode numbers are too high for snapshots; load a dump into a new cluster")
    payers = _payers(txn, ctx, inode, root) if scope is Scope.USER else ()
    number = catalog.first_number(ctx.version) + _free_slot(txn, inode.volume)
    path = op.path if resolve_path(txn, root, op.path) == inode.ino else b""
    times = ctx.wall_ns, ctx.entry_ns
    snapshot = Snapshot(
        number,
        inode.volume,
        inode.ino,
        op.name,
        scope,
        path,
        *times,
        op.period,
        creator=creator,
        uid=op.cred.uid if scope is Scope.USER else 0,
    )
    if scope is Scope.USER and formats.has_0_6(txn):
        snapshot = snapshot._replace(barriers=former_barriers.above(txn, inode))
    arrivals = namespace.entries_of(txn, snapshot, inode)
    ancestors = ctx.accounting.above(inode.ino)[1:][-1 - GRANT_DEPTH_MAX :] if scope is Scope.USER else []
    catalog.add(txn, snapshot._replace(payers=tuple(map(keys.number_at, payers)), above=tuple(ancestors)))
    return Result(inode=inode, first=number, arrivals=arrivals)


def delete(txn: WriteTxn, ctx: Context, op: DeleteSnapshot) -> Result:
    """Delete a snapshot. Raises ENOENT, EPERM, or EBUSY if the snapshot has a hold or is mounted."""
    snapshot, inode = _find(txn, ctx, op)
    if snapshot.holds:
        raise FsError(errno.EBUSY, f"the snapshot has the holds {', '.join(snapshot.holds)}; release them first")
    if session := mounted_by(txn, snapshot):
        raise FsError(errno.EBUSY, f"the snapshot is mounted by session {session}; unmount it first")
    catalog.delete(txn, snapshot, ctx.version)
    return Result(inode=inode, first=snapshot.number, arrivals=namespace.entries_of(txn, snapshot, inode))


def hold(txn: WriteTxn, ctx: Context, op: HoldSnapshot) -> Result:
    """Add or release a hold. This is idempotent. ENOENT, EPERM, EINVAL; E2BIG beyond HOLDS_MAX."""
    snapshot, inode = _find(txn, ctx, op)
    if not _HOLD.fullmatch(op.hold):
        raise FsError(errno.EINVAL, "the name of a hold must have 1 to 128 letters, digits and any of _ . : / @ -")
    holds = {*snapshot.holds} - {op.hold} if op.release else {*snapshot.holds, op.hold}
    if len(holds) > HOLDS_MAX:
        raise FsError(errno.E2BIG, f"a snapshot has at most {HOLDS_MAX} holds")
    catalog.store(txn, snapshot._replace(holds=tuple(sorted(holds))))
    return Result(inode=inode, first=snapshot.number)


def set_schedule(txn: WriteTxn, ctx: Context, op: ScheduleSnapshots) -> Result:
    """Set or remove a directory's schedule. Existing snapshots are kept.

    Raises ENOENT, ENOTDIR, EPERM or EEXIST, and EINVAL if the schedule keeps more than schedule.KEPT_MAX snapshots.
    """
    keep = schedule.Schedule(op.hourly, op.daily, op.weekly)
    inode = None
    # Skip these checks when the service removes a schedule, because the directory may no longer exist.
    if ctx.session or any(keep):
        inode = load_for(txn, ctx, op.ino)
        if not inode.is_dir:
            raise FsError(errno.ENOTDIR, f"inode {inode.ino} is not a directory")
        _require_owner(inode, op.cred)
    if sum(keep) > schedule.KEPT_MAX:
        raise FsError(errno.EINVAL, f"a schedule keeps at most {schedule.KEPT_MAX} snapshots in all; ask for fewer")
    key = keys.schedule(op.volume if inode is None else inode.volume, op.ino)
    if any(keep):
        _require_no_entry(txn, op.ino)
        txn.put(key, schedule.encode(keep, _caller(txn, ctx)))
    elif txn.get(key) is not None:
        txn.delete(key)
    return Result(inode=inode)


def _find(txn: ReadTxn, ctx: Context, op: DeleteSnapshot | HoldSnapshot) -> tuple[Snapshot, Inode | None]:
    """Return the snapshot and its live directory, if that still exists. Raises FsError unless the caller may change it."""
    snapshot = catalog.by_number(txn, ctx.volume or op.volume, op.number)
    if snapshot is None or (ctx.session and snapshot.scope is Scope.TASK):
        raise FsError(errno.ENOENT, "there is no such snapshot")
    if ctx.session and snapshot.scope is Scope.BACKUP:
        raise FsError(errno.EPERM, "the snapshot belongs to a backup, and is deleted with it; see `keelfs backup delete`")
    value = txn.get(keys.inode(snapshot.directory))
    inode = None if value is None else codec.decode_inode(snapshot.directory, value)
    # If the directory was deleted, its owner is read from the snapshot. Root skips this, because even the snapshot lacks the
    # directory if one entry both created the snapshot and deleted the directory.
    if not op.cred.skip_checks and op.cred.uid:
        _require_owner(inode or load_for(SnapshotView(txn, snapshot), ctx, snapshot.directory), op.cred)
    return snapshot, inode


def mounted_by(txn: ReadTxn, snapshot: Snapshot) -> int:
    """Return the number of an open session whose root is in the snapshot, or 0.

    The session of a crashed mount counts until it expires. A stateless session never counts, because it holds nothing.
    """
    if not snapshot.was_mounted:
        return 0
    roots = range(namespace.number_in(snapshot.slot, 0), namespace.number_in(snapshot.slot + 1, 0))
    for key, value in txn.scan(keys.SESSION):
        volume, root = codec.root_of_session(value)
        if root in roots and volume == snapshot.volume and not codec.decode_session(keys.number_at(key), value, 0).stateless:
            acked = txn.get(keys.session_acked(keys.number_at(key)))
            if acked is not None and not codec.decode_acked(acked).dormant:
                return keys.number_at(key)
    return 0


def _require_owner(inode: Inode, cred: Cred) -> None:
    if not cred.skip_checks and not is_owner(inode, cred):
        raise FsError(errno.EPERM, f"only root and uid {inode.uid}, who owns the directory, may change its snapshots")


def _require_no_entry(txn: ReadTxn, ino: int) -> None:
    if directory.find(txn, ino, namespace.NAME) is not None:
        raise FsError(errno.EEXIST, "the directory has an entry .snapshots, which would hide its snapshots; rename it")


def _caller(txn: ReadTxn, ctx: Context) -> int:
    value = txn.get(keys.session(ctx.session))
    return catalog.creator_of(ctx.identity if value is None else codec.decode_session(ctx.session, value, 0).identity)


def _creator(txn: ReadTxn, ctx: Context, op: CreateSnapshot, inode: Inode) -> int:
    """Return the identity that a new snapshot is counted for, encoded by catalog.creator_of.

    A scheduled snapshot counts for the identity that set the schedule, and any other snapshot for the caller.
    """
    value = txn.get(keys.schedule(inode.volume, inode.ino)) if op.period in schedule.Schedule._fields else None
    return _caller(txn, ctx) if value is None else schedule.creator(value)


def _require_capacity(txn: ReadTxn, inode: Inode, creator: int) -> None:
    _require_no_entry(txn, inode.ino)
    for number, limit, container in ((inode.ino, DIRECTORY_MAX, "directory"), (ANYWHERE, VOLUME_MAX, "volume")):
        if catalog.head(txn, inode.volume, number).shown >= limit:
            raise FsError(errno.EDQUOT, f"a {container} has at most {limit} snapshots; delete one")
    own_count = catalog.head(txn, inode.volume, creator).shown if creator else 0
    if not leaves_reserve(own_count, VOLUME_MAX - catalog.head(txn, inode.volume, ANYWHERE).shown, reserve_of(VOLUME_MAX)):
        reason = f"this identity has {own_count} of the volume's {VOLUME_MAX} snapshots, and others need the rest"
        raise FsError(errno.EDQUOT, f"{reason}; delete one")


def _require_user_limit(txn: ReadTxn, volume: int, uid: int) -> None:
    limit = user_snapshots(load_volume(txn, volume).settings_json)
    if uid and catalog.head(txn, volume, catalog.creator_of_user(uid)).shown >= limit:
        advice = ("delete one of yours, or " if limit else "") + "ask an administrator for `keelfs volume set --user-snapshots`"
        raise FsError(errno.EDQUOT, f"a user may have {limit} snapshots in this volume; {advice}")


def _payers(txn: ReadTxn, ctx: Context, inode: Inode, root: int) -> tuple[bytes, ...]:
    """Return the keys of the accounts that pay for a new snapshot. Raises EDQUOT if any of them is overdrawn.

    Overwriting a file is never refused, so without this check further snapshots could retain unlimited data. In a volume with a
    capacity, the account of the root directory pays as well, and snapshots may retain up to that capacity in addition to the
    live data.
    """
    payers = ctx.accounting.removals.limited_above(inode.volume, inode.ino)
    root_key = keys.tree(root)
    capacity = ledger(txn, inode.volume).settings.capacity
    overdrawn = [
        (key, f"the quota of directory {keys.number_at(key)}") for key in payers if ctx.accounting.removals.is_overdrawn(key)
    ]
    if any(budgets.excess(budgets.of_account(txn, root_key).other, capacity)):
        overdrawn.append((root_key, "the volume's capacity"))
    for payer, limit in overdrawn:
        usage_text = budgets.kept_text(budgets.of_account(txn, payer))
        raise FsError(errno.EDQUOT, f"{usage_text}, and so exceed {limit}; delete a snapshot, or raise the limit")
    return (*payers, root_key) if any(capacity) and root_key not in payers else payers


def _free_slot(txn: ReadTxn, volume: int) -> int:
    last = catalog.head(txn, volume, ANYWHERE).last_slot
    for slot in chain(SLOTS[last:], SLOTS[:last]):
        if txn.get(keys.snapshot(volume, slot)) is None:
            return slot
    raise FsError(errno.EAGAIN, "too many deleted snapshots are still being removed; try again later")


def resolve_path(txn: ReadTxn, root: int, path: bytes) -> int:
    """Return the inode number at an absolute path in the volume, or 0 if there is none."""
    ino = root if path.startswith(b"/") else 0
    for name in filter(None, path.split(b"/")):
        entry = directory.find(txn, ino, name[:256]) if ino else None
        ino = 0 if entry is None else entry.ino
    return ino
