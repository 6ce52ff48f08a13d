"""The state machine: applies a log entry and returns one result per item.

Rules
 - Items are applied in order. Each one checks everything before it writes, so a refused item leaves only its result.
 - Exactly once: the result of an item with seq > 0 is kept under (session, seq). If the item is sent again, it gets that result
   and changes nothing. `acked_seq` drops the results up to it; asking for a dropped one is EINVAL.
 - An item from a session that is not open (never was, closed, expired) is refused with ESTALE and leaves nothing at all. This
   fences off expired clients.
 - An item with `at_ns` comes from a mount's journal. Later items build on it, and name it in `after`. If it has not taken
   effect, they are refused with ECANCELED, and the mount decides which of them to send again.
 - Once another cluster has replaced this one, operations that would change a file are refused with EROFS (succession.py). They
   leave nothing either.
 - While a move has frozen a volume, its operations are refused with FROZEN and leave nothing (cluster/moves.py).
 - An FsError becomes a Result. Any other exception is a bug or damage and leaves the entry half applied: the caller must roll
   back its writes before anything else happens. If the exception is one of DETERMINISTIC, `contain` then applies the entry
   again, refuses the items that fail, and puts their volume into quarantine (quarantine.py). Any other exception stops the
   process.
 - The steady time never runs backwards: it is part of the state, and an earlier timestamp is replaced by the last one. The
   time of day is the entry's, whatever the previous entry had.
 - The store writes the applied index, in the same transaction.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice, takewhile
from typing import Any, Final, NamedTuple

from keelfs.core import codec, entry, keys, quarantine, volumes
from keelfs.core.access import grant_table
from keelfs.core.cluster import backups, catalog, claims, forks, formats, mirror, moves, succession
from keelfs.core.context import Context, journal_time
from keelfs.core.entry import Entry, Item, MirrorRecord, Repair, Result
from keelfs.core.errors import DETERMINISTIC, CorruptState, FsError
from keelfs.core.ops import (
    begin_load,
    clone,
    commit_slices,
    compact_chunk,
    copy_range,
    create,
    create_files,
    create_volume,
    destroy_volume,
    drop_clone,
    fallocate,
    finish_deletes,
    finish_load,
    grow_clone,
    lease_ids,
    leave_volume,
    link,
    load_nodes,
    lock,
    note_reads,
    reap,
    receive_volume,
    recharge,
    remove,
    rename,
    repack,
    repair,
    session,
    set_flags,
    set_junction,
    set_quota,
    set_volume,
    setattr,
    snapshot,
    sweep,
    xattr,
)
from keelfs.core.snapshots import preserving
from keelfs.core.space.accounting import UsageAccounting
from keelfs.core.txn import ReadTxn, WriteTxn
from keelfs.core.write_buffer import RecordingBuffer

_ApplyOne = Callable[[WriteTxn, Entry, succession.Handover | None], list[Result]]
_Times = tuple[int, int]  # of an entry: the steady time, and the time of day


class Operation(NamedTuple):
    """What the server has to know about a type of operation. What else a new one needs: docs/ARCHITECTURE.md, "Adding an
    operation"."""

    apply: Callable[[WriteTxn, Context, Any], Result]
    #: The volume of an operation that the service itself proposes (volumes.py). A client's belong to its session's volume.
    volume: Callable[[ReadTxn, Any], int] = volumes.none
    needs_space: bool = False  # refused while the disk is nearly full
    opens: bool = False  # its session holds the resulting file open
    in_quarantine: bool = False  # allowed on a damaged volume (quarantine.py)
    when_replaced: bool = False  # allowed after another cluster has replaced this one (succession.py)
    when_frozen: bool = False  # allowed while the volume moves to or from another Raft group (cluster/moves.py)
    since: int = 0  # the format of the state from which it may enter the log (cluster/formats.py)
    #: Applied instead when the operation fails on damage: for operations that must not fail.
    fallback: Callable[[WriteTxn, Context, Any], Result] | None = None


OPS: Final[dict[type, Operation]] = {
    entry.Create: Operation(create.create, needs_space=True, opens=True),
    entry.MkDir: Operation(create.mkdir, needs_space=True),
    entry.MkNod: Operation(create.mknod, needs_space=True),
    entry.SymLink: Operation(create.symlink, needs_space=True),
    entry.Link: Operation(link.apply, needs_space=True),
    entry.Unlink: Operation(remove.unlink),
    entry.RmDir: Operation(remove.rmdir),
    entry.Rename: Operation(rename.apply, volumes.of_parent),
    entry.SetAttr: Operation(setattr.apply),
    entry.CommitSlices: Operation(commit_slices.apply, needs_space=True),
    entry.CreateFiles: Operation(create_files.apply, needs_space=True),
    entry.SetXattr: Operation(xattr.set_xattr, needs_space=True),
    entry.RemoveXattr: Operation(xattr.remove_xattr, volumes.of_ino),
    entry.LeaseIds: Operation(lease_ids.apply),
    entry.FinishDeletes: Operation(finish_deletes.apply, volumes.of_slices),
    entry.SetLock: Operation(lock.set_lock, in_quarantine=True, when_replaced=True),
    entry.CancelLock: Operation(lock.cancel_lock, in_quarantine=True, when_replaced=True),
    entry.Fallocate: Operation(fallocate.apply, needs_space=True),
    entry.CopyRange: Operation(copy_range.apply, needs_space=True),
    entry.TmpFile: Operation(create.tmp_file, needs_space=True, opens=True),
    entry.SetFlags: Operation(set_flags.apply),
    entry.NoteReads: Operation(note_reads.apply),
    entry.CompactChunk: Operation(compact_chunk.apply),
    entry.Repack: Operation(repack.apply),
    entry.Clone: Operation(clone.apply, needs_space=True),
    entry.CreateSnapshot: Operation(snapshot.create, volumes.of_ino, needs_space=True),
    entry.DeleteSnapshot: Operation(snapshot.delete, volumes.stated),
    entry.HoldSnapshot: Operation(snapshot.hold, volumes.stated),
    entry.ScheduleSnapshots: Operation(snapshot.set_schedule, volumes.stated),
    entry.GrowClone: Operation(grow_clone.apply, volumes.stated, needs_space=True),
    entry.DropClone: Operation(drop_clone.apply, volumes.of_clone, when_replaced=True),
    entry.OpenSession: Operation(session.open_session, volumes.stated, in_quarantine=True, when_replaced=True),
    entry.CloseSession: Operation(
        session.close_session, volumes.of_session, in_quarantine=True, when_replaced=True, fallback=session.abandon
    ),
    entry.CreateVolume: Operation(create_volume.apply, volumes.named, needs_space=True),
    entry.DestroyVolume: Operation(destroy_volume.apply, volumes.stated, in_quarantine=True),
    entry.SetVolume: Operation(set_volume.apply, volumes.stated),
    entry.SetQuota: Operation(set_quota.apply, volumes.stated),
    entry.SetJunction: Operation(set_junction.apply, volumes.of_parent, needs_space=True),
    entry.RemoveTree: Operation(remove.remove_tree, volumes.of_parent),
    entry.Sweep: Operation(sweep.apply, volumes.stated, when_replaced=True),
    entry.Reap: Operation(reap.apply, volumes.of_inodes, when_replaced=True),
    entry.Recharge: Operation(recharge.apply, volumes.of_ino),
    entry.BeginLoad: Operation(begin_load.apply, volumes.named, needs_space=True),
    entry.LoadNodes: Operation(load_nodes.apply, volumes.stated, needs_space=True),
    entry.FinishLoad: Operation(finish_load.apply, volumes.stated),
    entry.Repair: Operation(repair.apply, volumes.of_keys, in_quarantine=True, when_replaced=True, when_frozen=True),
    entry.MirrorRecord: Operation(lambda txn, _, op: _follow_one(txn, op), when_replaced=True),
    entry.EndMirror: Operation(mirror.end, when_replaced=True),
    entry.TurnMirror: Operation(lambda txn, _, op: mirror.turn(txn, op, apply), when_replaced=True),
    entry.NoteMirror: Operation(claims.note, when_replaced=True),
    entry.ForgetMirror: Operation(lambda txn, _, op: claims.forget(txn, op), when_replaced=True),
    entry.Fence: Operation(succession.replace, when_replaced=True),
    entry.MirrorSource: Operation(lambda txn, _, op: mirror.relocate(txn, op)),
    entry.MirrorStore: Operation(lambda txn, _, op: mirror.keep(txn, op)),
    entry.AddGrant: Operation(grant_table.add, when_replaced=True),
    entry.RevokeGrant: Operation(grant_table.revoke, when_replaced=True),
    entry.SkipNumbers: Operation(forks.skip, in_quarantine=True, when_replaced=True, when_frozen=True),
    entry.LeaveVolume: Operation(leave_volume.apply, volumes.stated, in_quarantine=True, when_replaced=True, when_frozen=True),
    entry.ReceiveVolume: Operation(receive_volume.apply, volumes.stated, when_frozen=True),
    entry.RaiseNumbers: Operation(receive_volume.raise_numbers),
    entry.RaiseFormat: Operation(lambda txn, _, op: formats.raise_to(txn, op)),
    entry.SetBackups: Operation(backups.set_backups),
    entry.NoteRehearsal: Operation(backups.note_rehearsal),
    entry.SetGroup: Operation(catalog.set_group),
    entry.SetPlace: Operation(catalog.set_place),
    entry.JoinCatalog: Operation(catalog.join),
}

_CANCELLED: Final = Result(errno.ECANCELED, "an earlier change has not taken effect")
#: No caller gets this result: the service has it send the operation again, here or to the volume's new group.
FROZEN: Final = Result(errno.EREMOTE, "the volume is moving to another Raft group; try again")

#: Up to this many acknowledged results are deleted key by key; for more, a scan finds those that exist.
_FORGET_ONE_BY_ONE: Final = 256
#: One item deletes at most this many. The next ones delete the rest.
FORGET_MAX: Final = 4096


def apply(txn: WriteTxn, entry: Entry) -> list[Result]:
    """Apply every item of `entry` to `txn`. Returns the results in the order of the items."""
    return _apply(txn, entry, succession.fence(txn))


def steps(txn: WriteTxn, entry: Entry) -> Iterable[Result | None]:
    """Like `apply`, but an ordinary entry, or a mirror's, is applied item by item as its results are taken. Take them all. None
    is no result, but a further place to pause: saving for snapshots may take much longer than the operation."""
    return _steps(txn, entry, succession.fence(txn))


def contain(txn: WriteTxn, entry: Entry, *, unowned: bool = False) -> list[Result]:
    """Apply an entry on which `apply` has raised one of DETERMINISTIC, after its writes were rolled back. Operations that fail
    are refused with EIO, and their volume goes into quarantine. If the damage belongs to no volume, this raises the same
    exception as `apply`, unless `unowned` allows refusing such operations too."""
    return _apply(txn, entry, succession.fence(txn), partial(_apply_guarded, unowned=unowned))


def _apply(txn: WriteTxn, entry: Entry, fence: succession.Handover | None, apply_one: _ApplyOne | None = None) -> list[Result]:
    """Like `apply`, for callers that already know whether another cluster has replaced this one. `apply_one` applies an
    ordinary entry, or each record of a mirror's entry; None means without containment."""
    return _results(_steps(txn, entry, fence, apply_one))


def _results(steps: Iterable[Result | None]) -> list[Result]:
    return [result for result in steps if result is not None]


def _steps(
    txn: WriteTxn, entry: Entry, fence: succession.Handover | None, apply_one: _ApplyOne | None = None
) -> Iterable[Result | None]:
    if entry.items and type(entry.items[0].op) is MirrorRecord:
        records = [item.op for item in entry.items if type(item.op) is MirrorRecord]
        if len(records) == len(entry.items):
            _tick(txn, entry)
            return mirror.follow(txn, records, apply_one or _steps)
    if entry.volume and moves.is_frozen(txn, entry.volume):
        return _apply_frozen(txn, entry)
    if apply_one is not None:
        return apply_one(txn, entry, fence)
    if entry.volume and txn.get(keys.quarantine(entry.volume)) is not None:
        return _apply_apart(txn, entry, fence, quarantine.find(txn, entry.volume))
    return _apply_items(txn, entry, fence)


def _follow_one(txn: WriteTxn, record: MirrorRecord) -> Result:
    (result,) = _results(mirror.follow(txn, (record,), _apply))
    return result


def _apply_items(txn: WriteTxn, entry: Entry, fence: succession.Handover | None) -> Iterator[Result | None]:
    version, times = entry.index + succession.versions_ahead(txn), _tick(txn, entry)
    return _in_order(txn, version, times, entry, None if fence is None else partial(_refusal, fence=fence))


def _apply_frozen(txn: WriteTxn, entry: Entry) -> list[Result]:
    """The volume's keys may be incomplete, so neither snapshots nor accounts follow the writes."""
    version, times = entry.index + succession.versions_ahead(txn), _tick(txn, entry)
    ctx = Context(version, times[1], 0, volumes.CLUSTER, 0, UsageAccounting(txn, times[0]), *times)
    return [_run(txn, ctx, item.op) if OPS[type(item.op)].when_frozen else FROZEN for item in entry.items]


def _in_order(
    txn: WriteTxn, version: int, times: _Times, entry: Entry, refusal: Callable[[Item], Result | None] | None
) -> Iterator[Result | None]:
    """Apply the items, and save after each what snapshots need: queries may run between two."""
    preserver = preserving.Preserver(txn, entry.volume, version) if preserving.is_needed(txn, entry.volume) else None
    txn = preserver or txn
    accounting = UsageAccounting(txn, times[0])
    for item in entry.items:
        if preserver is not None and type(item.op) is Repair:  # it would write the accounts of earlier items as its own
            accounting.settle()
            yield from preserver.save()
        accounting.is_journaled = bool(item.at_ns)
        result = _apply_item(txn, version, times, accounting, item, refusal(item) if refusal else None)
        if preserver is not None and type(item.op) is Repair:
            preserver.discard()  # a repair mends the snapshots that share the damaged keys, too
        elif preserver is not None:
            yield from preserver.save()
        yield result
    accounting.close()
    if preserver is not None:
        yield from preserver.save()


def _tick(txn: WriteTxn, entry: Entry) -> _Times:
    """Advance the state's time to that of the entry."""
    now_ns = max(entry.now_ns, last_time(txn))
    txn.put(keys.TIME, codec.encode_counter(now_ns))
    return now_ns, entry.wall_ns or now_ns


def _apply_guarded(txn: WriteTxn, entry: Entry, fence: succession.Handover | None, *, unowned: bool) -> list[Result]:
    """Apply an entry that may fail: as a whole if possible, otherwise item by item. A failed CreateVolume creates nothing."""
    buffer = RecordingBuffer(txn)
    try:
        results = _apply(buffer, entry, fence)
    except DETERMINISTIC:
        if entry.volume == volumes.CLUSTER and not unowned:
            raise
        return _apply_apart(txn, entry, fence, None)
    buffer.replay()
    return results


def _apply_apart(
    txn: WriteTxn, entry: Entry, fence: succession.Handover | None, held: quarantine.Quarantine | None
) -> list[Result]:
    """Apply each item separately, so that a failed one changes nothing. The first failure puts the volume into quarantine.
    `held` is the quarantine that the volume is already in, if any."""
    version, times, volume = entry.index + succession.versions_ahead(txn), _tick(txn, entry), entry.volume
    results = []
    for item in entry.items:
        try:
            buffer, refusal = RecordingBuffer(txn), partial(_refusal, fence=fence, volume=volume, held=held)
            (result,) = _results(_in_order(buffer, version, times, entry._replace(items=(item,)), refusal))
            buffer.replay()
            results.append(result)
        except DETERMINISTIC as error:
            reason = quarantine.reason_of(item.op, error)
            if held is None and volume not in (volumes.CLUSTER, volumes.NEW):
                held = quarantine.Quarantine(entry.index, times[1], reason)
                txn.put(keys.quarantine(volume), quarantine.encode(held))
            results.append(_give_up(txn, version, times, item, reason))
    return results


def _refusal(
    item: Item, fence: succession.Handover | None, volume: int = 0, held: quarantine.Quarantine | None = None
) -> Result | None:
    """The refusal of an operation behind a fence, or on a volume in quarantine; None if it is allowed."""
    operation = OPS[type(item.op)]
    if fence is not None and not operation.when_replaced:
        return Result(errno.EROFS, succession.text(fence))
    if held is not None and not operation.in_quarantine:
        return Result(errno.EROFS, quarantine.text(volume, held), damaged=True)
    return None


def _give_up(txn: WriteTxn, version: int, times: _Times, item: Item, reason: str) -> Result:
    """The result of an item that has failed."""
    fallback = OPS[type(item.op)].fallback
    if fallback is not None:
        return fallback(
            txn,
            Context(version, times[1], item.session, volumes.CLUSTER, item.seq, UsageAccounting(txn, times[0]), *times),
            item.op,
        )
    text = f"the operation failed on damaged metadata ({reason}); repair it with `keelfs fsck --repair`"
    return Result(errno.EIO, text, damaged=True)


def volume_of(txn: ReadTxn, op: entry.Op) -> int:
    """The volume that an operation of the service itself concerns (volumes.py)."""
    return OPS[type(op)].volume(txn, op)


def last_time(txn: ReadTxn) -> int:
    """The steady time of the last entry, in nanoseconds. 0 before the first entry, and if the value is damaged: the next entry
    rewrites it."""
    value = txn.get(keys.TIME)
    try:
        return 0 if value is None else codec.decode_counter(value)
    except CorruptState:
        return 0


def find_result(txn: ReadTxn, session: int, seq: int) -> Result | None:
    """The stored result of an item that was already applied. With it, the service answers a repeated request without a log
    entry."""
    value = txn.get(keys.result(session, seq))
    return None if value is None else codec.decode_result(value)


def require_format(txn: ReadTxn) -> None:
    """Raise CorruptState if the state was written in another format. Called first when a store is opened."""
    formats.require_known(formats.of_state(txn))


def _apply_item(
    txn: WriteTxn, version: int, times: _Times, accounting: UsageAccounting, item: Item, refusal: Result | None
) -> Result:
    """Apply an item, or return `refusal` if that is set. An item that was applied before gets its stored result in either
    case."""
    session, seq, (entry_ns, now_ns) = item.session, item.seq, times
    volume = journaled = leased_until = 0
    if session:
        value = txn.get(keys.session_acked(session))
        if value is None:
            return Result(errno.ESTALE, f"session {session} is not open")
        acked, volume, dormant, journaled, leased_until = codec.decode_acked(value)
        if dormant:
            return Result(errno.ESTALE, f"session {session} has expired")
        if item.acked_seq > acked:
            acked = _forget(txn, session, acked, item.acked_seq)
            txn.put(keys.session_acked(session), codec.encode_acked(acked, volume, 0, journaled, leased_until))
        if 0 < seq <= acked:
            return Result(errno.EINVAL, f"seq {seq} was acknowledged (up to {acked}), its result is forgotten")
    if not seq:
        return refusal or _run(txn, Context(version, now_ns, session, volume, 0, accounting, *times, item.identity), item.op)
    key = keys.result(session, seq)
    kept = txn.get(key)
    if kept is not None:
        return codec.decode_result(kept)._replace(again=True)
    if refusal is not None:
        return refusal
    made_ns = journal_time(item.at_ns, now_ns)
    ctx = Context(version, made_ns, session, volume, seq, accounting, entry_ns, now_ns, is_late=item.is_late)
    result = _run(txn, ctx, item.op) if item.after <= journaled else _CANCELLED
    if session and item.at_ns and not result.errno:
        leased_until = leased_until if item.is_late else version
        txn.put(keys.session_acked(session), codec.encode_acked(acked, volume, 0, max(seq, journaled), leased_until))
    if session:
        txn.put(key, codec.encode_result(result))
    return result


def _run(txn: WriteTxn, ctx: Context, op: entry.Op) -> Result:
    try:
        return OPS[type(op)].apply(txn, ctx, op)
    except FsError as refusal:
        return Result(refusal.errno, refusal.detail)


def _forget(txn: WriteTxn, session: int, acked: int, now_acked: int) -> int:
    """Delete the results acked < seq <= now_acked, or the first FORGET_MAX. Returns the seq up to which none is left."""
    if now_acked - acked <= _FORGET_ONE_BY_ONE:
        for seq in range(acked + 1, now_acked + 1):
            txn.delete(keys.result(session, seq))
        return now_acked
    last = keys.result(session, now_acked)
    found = list(islice(takewhile(lambda pair: pair[0] <= last, txn.scan(keys.results(session))), FORGET_MAX))
    for key, _ in found:
        txn.delete(key)
    return keys.number_at(found[-1][0], 9) if len(found) == FORGET_MAX else now_acked
