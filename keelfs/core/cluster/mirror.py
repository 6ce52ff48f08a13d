"""Mirroring: the state follows another cluster's, record for record. One key of its own stores the progress.

    MIRROR    version u8 | index u64 | digest 16 | time of the last record i64 | JSON: {"cluster": ..., "source": ...,
    "halted": ..., "store": [...], "through": ..., "volumes": [...], "site": ...}

Rules
 - Only the source's entries change the mirrored keys, with the source's index and time, through the same `apply`. So at source
   index i they are byte for byte what the source had at i.
 - A record is applied once. A record that is not the next one is skipped, whoever proposes it, because the leader may change at
   any moment.
 - The mirror computes the digest of each record's writes, as the source did. A difference halts the mirror permanently; the key
   records where.
 - A mirror may have an object store of its own. The key records it too, with the record up to which it has all data. The
   volumes' settings remain the source's until the mirror is promoted; then they name the mirror's store.
 - Records may come through another mirror of the same source (`through`). They are identical.
 - A mirror may have only some of the volumes (volumes.py). It skips the entries of others and records only the source's
   progress. Its own entries give the same bytes, and so the same digest, as with all volumes. Such a mirror cannot be promoted.
 - Without the key, the state is not a mirror. `EndMirror` removes the key, and from then on the cluster accepts its own writes.
 - A mirror stops before the record that fences its source (succession.py). `TurnMirror` lets it continue after the promotion of
   the cluster that was promoted, if it has exactly what that cluster had then: both states are equal after it.
 - In a switchover, the fence gives the source this key too, with its own id and index 0. It then turns like any other mirror.
 - A site's volumes may be in several stores, but the key names only one. The setting `site_stores` of each other volume maps
   that store to its own at the site, so its objects stay where they are.
"""

from __future__ import annotations

import errno
import json
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from typing import Final, NamedTuple

from keelfs.core import codec, keys, numbers
from keelfs.core.chain import DIGEST_BYTES, fold
from keelfs.core.cluster import backups, chosen, forks, moves, positions, succession
from keelfs.core.cluster.chosen import Coverage
from keelfs.core.context import Context
from keelfs.core.entry import EndMirror, Entry, Fence, MirrorRecord, MirrorSource, MirrorStore, Result, TurnMirror
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.lifecycle import slice_classes
from keelfs.core.model import Volume
from keelfs.core.txn import ReadTxn, WriteTxn
from keelfs.core.volumes import CLUSTER, set_counters
from keelfs.core.write_buffer import RecordingBuffer

VERSION: Final = 1

#: Operations that read or write the mirror's key or the ownership of the data.
_OF_OWNERS: Final = (EndMirror, TurnMirror, MirrorStore, MirrorSource, MirrorRecord)

_FIXED: Final = struct.Struct(f">BQ{DIGEST_BYTES}sq")


class MirrorStoreRecord(NamedTuple):
    """A mirror's own object store. If it is `whole`, it has all data that the metadata referred to at source index `index`. If
    not, `index` is the mirror's position when it got the store, and the initial copy is not complete. `only` lists what is
    copied: a volume (VOLUME) or the files below a directory (VOLUME/INODE, chosen.py); empty = everything. `incomplete`: the
    exceptions to `whole`, as in positions.Holdings."""

    url: str
    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    now_ns: int  # the time of that record
    whole: bool = False
    only: tuple[str, ...] = ()
    incomplete: tuple[int, ...] = ()

    def has(self, volume: str) -> bool:
        """Whether the store gets data of this volume."""
        return chosen.of_volume(self.only, volume) is not Coverage.NONE

    def is_changed_by(self, progress: MirrorStore) -> bool:
        """Whether a report of the copying says something new. The index never goes back."""
        is_same = (progress.index, progress.incomplete) == (self.index, self.incomplete)
        return not self.whole or (progress.index >= self.index and not is_same)


class Mirror(NamedTuple):
    """A mirror's record of its source. `index`, `digest` and `now_ns` are those of the last applied record. `cluster` is the
    source's id, `source` the addresses of its nodes. `halted` is the reason why nothing more is applied; empty = not halted.
    `through` has the addresses of the mirror that supplies the records; empty = the source itself. `volumes` lists the mirrored
    volumes; empty = all. `site` is as in positions.Holdings."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    digest: bytes
    now_ns: int
    cluster: str
    source: str
    halted: str = ""
    store: MirrorStoreRecord | None = None  # None: data is read from the source's store
    through: str = ""
    volumes: tuple[int, ...] = ()
    site: str = ""


def encode(mirror: Mirror) -> bytes:
    return _FIXED.pack(VERSION, mirror.index, mirror.digest, mirror.now_ns) + _text(*mirror[3:])


# Each record reads and writes the key, but its text hardly ever changes.
@lru_cache(4)
def _text(
    cluster: str, source: str, halted: str, store: MirrorStoreRecord | None, through: str, volumes: tuple[int, ...], site: str
) -> bytes:
    fields = {"cluster": cluster, "source": source, "halted": halted, "store": store, "through": through, "volumes": volumes}
    return json.dumps(fields | {"site": site}, sort_keys=True).encode()


@lru_cache(4)
def _fields(text: bytes) -> tuple[str, str, str, MirrorStoreRecord | None, str, tuple[int, ...], str]:
    """Parse the JSON part of a mirror record. Raises ValueError, TypeError or KeyError."""
    found = json.loads(text)
    store = found.get("store")
    kept = None if store is None else MirrorStoreRecord._make([*store[:-2], *map(tuple, store[-2:])])
    volumes = tuple(found.get("volumes", ()))
    return found["cluster"], found["source"], found["halted"], kept, found.get("through", ""), volumes, found.get("site", "")


def decode(value: bytes) -> Mirror:
    """Decode a mirror record. Raises CorruptState."""
    if len(value) < _FIXED.size or value[0] != VERSION:
        raise CorruptState("the record of the mirrored source has an unknown format")
    _, index, digest, now_ns = _FIXED.unpack_from(value)
    try:
        return Mirror(index, digest, now_ns, *_fields(value[_FIXED.size :]))
    except (ValueError, TypeError, KeyError) as error:
        raise CorruptState(f"the record of the mirrored source cannot be read: {error}") from error


def find(txn: ReadTxn) -> Mirror | None:
    """The state's mirror record, or None if this is not a mirror."""
    value = txn.get(keys.MIRROR)
    return None if value is None else decode(value)


def needs(txn: ReadTxn) -> tuple[int, int]:
    """The source's record, and its time there, up to which this mirror has everything, including the data in its own store.
    What was removed later must not be deleted from the source's store yet. (0, 0): this is not a mirror."""
    at = find(txn)
    if at is None:
        return 0, 0
    if at.store is None or not at.store.whole:  # during the initial copy: data that is no longer referred to is not copied
        return at.index, at.now_ns
    return at.store.index, at.store.now_ns


def holdings(txn: ReadTxn, at: Mirror) -> positions.Holdings:
    """What the mirror has up to the record that `needs` gives. A list of volumes that is too long is cut."""
    covers: Sequence[str] = ()
    if at.store is not None and at.store.whole:
        covers = at.store.only or (positions.ALL,)
        if at.volumes:
            records = [(number, txn.get(keys.volume(number))) for number in at.volumes]
            names = [codec.decode_volume(number, value).name for number, value in records if value is not None]
            covers = [name for name in names if chosen.of_volume(at.store.only, name) is Coverage.ALL]
    whole = [one for one in covers if "/" not in one][: positions.COVERS_MAX]
    held = positions.Holdings(at.site, in_part=bool(at.volumes), own_store=at.store is not None, covers=tuple(whole))
    return held if at.store is None else held._replace(incomplete=at.store.incomplete)


def owner_of(txn: ReadTxn, volume: int, own: str) -> str:
    """The cluster id under which a volume's objects are owned. `own`: the id of this state's Raft cluster."""
    return moves.owner_id(txn, volume, owning_cluster(txn, own))


def owning_cluster(txn: ReadTxn, own: str) -> str:
    """The cluster id under which the objects of a volume that has never moved are owned."""
    at = find(txn)
    return own if at is None else at.cluster


def settings_for_mount(txn: ReadTxn, volume: Volume) -> str:
    """A volume's settings as sent to mounts: at a mirror, with the mirror's own store as `near_store`."""
    at = find(txn)
    if at is None or at.store is None or not at.store.has(volume.name):
        return volume.settings_json
    return _changed(volume.settings_json, near_store=store_at(at.store.url, volume.settings_json))


def store_at(site_store: str, settings_json: str) -> str:
    """The store that has a volume's objects at the site whose own store is `site_store`."""
    return str(json.loads(settings_json or "{}").get("site_stores", {}).get(site_store, site_store))


def reads_from(site_store: str, settings_json: str) -> bool:
    """Whether a volume may still have data that is only at the site whose own store is `site_store`."""
    return bool(json.loads(settings_json or "{}").get("far_store") == store_at(site_store, settings_json))


def _changed(settings_json: str, **changes: object) -> str:
    return json.dumps(json.loads(settings_json or "{}") | changes, sort_keys=True, separators=(",", ":"))


class _MirrorBuffer(RecordingBuffer):
    """Buffers the writes of many records, because most of them change the same few keys."""

    __slots__ = ()

    def scan(self, prefix: bytes, /, after: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        self.commit()  # searching all changes in each scan would take longer
        return self._txn.scan(prefix, after)


def mine(at: Mirror, record: MirrorRecord) -> MirrorRecord:
    """The record as this mirror applies it: without its contents if its volume is not mirrored."""
    if not at.volumes or record.entry.volume in (CLUSTER, *at.volumes):
        return record
    return MirrorRecord(record.previous, record.digest, b"", record.entry._replace(items=()))


def follow(
    txn: WriteTxn,
    ops: Sequence[MirrorRecord],
    apply: Callable[[WriteTxn, Entry, succession.Handover | None], Iterable[Result | None]],
) -> Iterator[Result | None]:
    """Apply the source's next records; take all results, one for each. count 1: applied, and `mirrored` has its results; 0: it
    was applied before. Errors: EINVAL if the record is not the next one or this is not a mirror; EIO if the mirror is halted;
    EROFS at the fence. None is a place to pause, as in machine.steps.

    `apply` is told which cluster has replaced the source. That and the mirror's key are read once and written once for all
    records: each record is often a single change, and must cost no more than at the source."""
    at = find(txn)
    if at is None:
        yield from [Result(errno.EINVAL, "this cluster is not a mirror")] * len(ops)
        return
    index, digest, now_ns, halted = at.index, at.digest, at.now_ns, at.halted
    fence, buffer = succession.fence(txn), _MirrorBuffer(txn)
    for op in ops:
        entry = op.entry
        kind = type(entry.items[0].op) if entry.items else None
        if halted or not op.previous <= index < entry.index or kind is Fence:
            yield _refusal(op, index, halted)
        elif at.volumes and not entry.items:
            index, digest, now_ns = entry.index, op.digest, max(now_ns, entry.now_ns)
            buffer.put(keys.TIME, codec.encode_counter(now_ns))
            yield Result(count=1)
        else:
            if kind in _OF_OWNERS:
                buffer.commit()  # otherwise an older value of the key would be written after this one
                txn.put(keys.MIRROR, encode(at._replace(index=index, digest=digest, now_ns=now_ns)))
            if at.volumes and op.counters:
                set_counters(buffer, op.counters)
            buffer.writes.clear()
            mirrored: list[Result] = []
            for result in apply(buffer, entry, fence):
                if result is None:
                    yield None
                else:
                    mirrored.append(result)
            index, digest, now_ns = entry.index, fold(digest, entry.index, buffer.writes), entry.now_ns
            if digest != op.digest:
                halted = f"the changes of source index {index} differ from those at the source"
            if kind in _OF_OWNERS:
                fence = succession.fence(buffer)
            yield Result(count=1, parts=tuple(mirrored))
    buffer.commit()
    if index != at.index:
        txn.put(keys.MIRROR, encode(at._replace(index=index, digest=digest, now_ns=now_ns, halted=halted)))


def _refusal(op: MirrorRecord, index: int, halted: str) -> Result:
    """The result of a record that is not applied to a mirror at `index`."""
    if halted:
        return Result(errno.EIO, halted)
    if op.entry.index <= index:
        return Result()
    if op.previous > index:
        return Result(errno.EINVAL, f"record {op.entry.index} follows {op.previous}, and this mirror is at {index}")
    return Result(errno.EROFS, "another cluster has replaced the source")


def keep(txn: WriteTxn, _: Context, op: MirrorStore) -> Result:
    """Set the mirror's store, or record that all data up to an index is in it. Raises FsError: EINVAL if this is not a mirror,
    ESTALE if the mirror's store was changed."""
    at = find(txn)
    if at is None:
        raise FsError(errno.EINVAL, "this cluster is not a mirror")
    if not op.index:
        store = MirrorStoreRecord(op.url, at.index, at.now_ns, only=op.only) if op.url else None
    elif at.store is None or at.store.url != op.url or op.index > at.index:
        raise FsError(errno.ESTALE, "the mirror's store was changed")
    elif not at.store.is_changed_by(op):
        return Result()
    else:
        store = at.store._replace(index=op.index, now_ns=op.now_ns, whole=True, incomplete=op.incomplete)
    txn.put(keys.MIRROR, encode(at._replace(store=store)))
    return Result(count=1)


def relocate(txn: WriteTxn, _: Context, op: MirrorSource) -> Result:
    """Record new addresses of the source. Raises FsError (ESTALE) unless this is a mirror of that cluster."""
    at = find(txn)
    if at is None or at.cluster != op.cluster:
        raise FsError(errno.ESTALE, f"this is not a mirror of cluster {op.cluster}")
    txn.put(keys.MIRROR, encode(at._replace(source=op.source)))
    return Result(count=1)


def fence_source(txn: WriteTxn, ctx: Context, op: Fence) -> Result:
    """Fence this cluster, as succession.replace does. In a switchover, also make it a mirror that waits for its successor."""
    result = succession.replace(txn, ctx, op)
    if op.store and result.count:
        txn.put(keys.MIRROR, encode(Mirror(0, bytes(DIGEST_BYTES), ctx.entry_ns, op.own_cluster, op.source, site=op.site)))
    return result


def ends_pause(entry: Entry) -> bool:
    """Whether a cluster that a switchover has paused applies this entry."""
    return len(entry.items) == 1 and type(entry.items[0].op) in (TurnMirror, EndMirror)


def end(txn: WriteTxn, ctx: Context, op: EndMirror) -> Result:
    """Replace the source. count 1: this was a mirror; `first`: the new epoch. Raises FsError (ESTALE) if the mirror has
    other records than the caller has seen.

    New numbers start beyond all that the source can have assigned since, because clients of the source may still run and write
    objects, which must not collide with this cluster's. A replaced cluster takes ownership back in the same way, even if its
    successor never completed the promotion. Its new numbers are beyond the successor's too. A switchover skips no numbers,
    because the source has assigned none since."""
    at, fence = find(txn), succession.fence(txn)
    if fence is not None and (at is None or fence.former_store):
        return _take_back(txn, ctx, fence, op)
    if at is None:
        return Result()
    if op.index and (op.index, op.digest) != (at.index, at.digest):
        raise FsError(errno.ESTALE, f"the mirror is at source index {at.index}, not {op.index}; try again")
    epoch, index = succession.epoch(txn) + 1, succession.log_index(txn, ctx)
    ahead = max(at.index + succession.versions_ahead(txn) + succession.VERSIONS_APART - index, 0)
    turn = succession.Handover(
        epoch, at.cluster, op.source or at.source, at.index, at.digest.hex(), index, own=op.cluster, ahead=ahead
    )
    if op.store:
        store = _store_for_backups(txn, op)
        turn = replace(turn, store=store, backups=_place_of_backups(txn, unless_in=store), former_store=op.former_store)
    txn.delete(keys.MIRROR)
    txn.put(keys.EPOCH, succession.encode(turn))
    if txn.get(keys.mirrored_by(op.cluster)) is not None:
        txn.delete(keys.mirrored_by(op.cluster))
    with suppress(CorruptState):  # fsck reports a damaged position
        for other in list(positions.all_positions(txn)):  # their indexes are the source's, and they all lack this entry
            txn.put(keys.mirrored_by(other.cluster), positions.encode(other._replace(index=min(other.index, index - 1))))
    if op.former_store:  # even before its first report, deleted data is kept for the former owner, and its silence is a fault
        held = positions.Holdings(own_store=True)
        position = positions.MirrorPosition(at.cluster, turn.source, index, ctx.entry_ns, ctx.entry_ns, holdings=held)
        txn.put(keys.mirrored_by(at.cluster), positions.encode(position))
    else:
        forks.raise_counters(txn, forks.APART + op.spread)
    forks.abort_moves(txn, ctx)
    if op.store:  # from the operation, not from the mirror's key, which differs between mirrors
        _move_in(txn, op)
    return Result(first=epoch, count=1)


def _store_for_backups(txn: ReadTxn, op: EndMirror) -> str:
    """The mirror's own store; in a failback, the store that had this cluster's backups before."""
    last = succession.switchover(txn)
    if op.former_store and last is not None and last.cluster == op.cluster and last.backups:
        return last.backups.partition(" ")[2]
    return op.store


def backups_belong_in(txn: ReadTxn) -> str:
    """The store for a promoted mirror's backups, as long as they go where its source had them; otherwise empty. That place may
    be lost with the source's site, and only a command can move them."""
    try:
        turn = succession.predecessor(txn)
    except CorruptState:
        return ""
    return turn.store if turn is not None and turn.backups and turn.backups == _place_of_backups(txn) else ""


def _place_of_backups(txn: ReadTxn, unless_in: str = "") -> str:
    """The archive and store of the backups. Empty if there are none, they are in `unless_in`, or the settings are damaged."""
    if not backups.archive_id(txn) or (found := backups.settings(txn)) is None or found.store == unless_in:
        return ""
    return f"{found.archive} {found.store}"


def _take_back(txn: WriteTxn, ctx: Context, fence: succession.Handover, op: EndMirror) -> Result:
    index, ahead = succession.log_index(txn, ctx), succession.versions_ahead(txn) + 3 * succession.VERSIONS_APART
    turn = succession.Handover(fence.epoch + 1, fence.cluster, fence.source, 0, "", index, own=op.cluster, ahead=ahead)
    txn.delete(keys.FENCE)
    if fence.former_store:
        txn.delete(keys.MIRROR)
    txn.put(keys.EPOCH, succession.encode(turn))
    forks.raise_counters(txn, 3 * forks.APART + op.spread)
    return Result(first=fence.epoch + 1, count=1)


def turn(txn: WriteTxn, op: TurnMirror, apply: Callable[[WriteTxn, Entry], list[Result]]) -> Result:
    """Become a mirror of the cluster that has been promoted. Raises FsError: EINVAL if this is not a mirror or the record is
    not a promotion, ESTALE if that cluster did not have the same records as this one."""
    at = find(txn)
    [promotion] = op.entry.items if len(op.entry.items) == 1 else [None]
    if at is None or promotion is None or not isinstance(promotion.op, EndMirror):
        raise FsError(errno.EINVAL, "this cluster is not a mirror, or the other one was not promoted")
    had = promotion.op
    if (pause := succession.pause(txn)) is not None:
        if not had.former_store:  # promoted by hand, perhaps without the last records: this is an ordinary replaced source
            txn.delete(keys.MIRROR)
            txn.put(keys.FENCE, succession.encode(replace(pause, index=had.index, digest=had.digest.hex(), former_store="")))
            return Result()
        own_store = MirrorStoreRecord(pause.former_store, had.index, at.now_ns, whole=True)
        at = at._replace(index=had.index, digest=had.digest, store=own_store)
        txn.delete(keys.FENCE)
        txn.put(keys.MIRROR, encode(at))
    if (had.index, had.digest) != (at.index, at.digest):
        raise FsError(
            errno.ESTALE,
            f"this mirror is at source index {at.index}, and cluster {op.cluster} was promoted with the state at {had.index}"
            + (": the two differ" if had.index == at.index else ""),
        )
    apply(txn, op.entry)
    store = None
    if at.store is not None:  # its objects stay, under the same numbers
        store = at.store._replace(index=op.entry.index, now_ns=op.entry.now_ns, whole=is_whole(at))
    turned = Mirror(op.entry.index, op.digest, op.entry.now_ns, op.cluster, op.source, store=store, volumes=at.volumes)
    txn.put(keys.MIRROR, encode(turned._replace(site=at.site)))
    return Result(count=1)


def is_whole(at: Mirror) -> bool:
    """Whether the mirror no longer needs the source's store."""
    return at.store is not None and at.store.whole and at.store.index == at.index


def moving_in(at: Mirror, op: EndMirror) -> EndMirror:
    """The operation with the store that the mirror has at that time."""
    return op if at.store is None else replace(op, store=at.store.url, whole=is_whole(at), only=at.store.only)


def _move_in(txn: WriteTxn, op: EndMirror) -> None:
    """Move the volumes to another store. Data that was not copied is read from the previous one."""
    for key, value in list(txn.scan(keys.VOLUME)):
        volume = codec.decode_volume(keys.short_at(key, 1), value)
        old = json.loads(volume.settings_json or "{}")
        before, store = old.get("store", ""), store_at(op.store, volume.settings_json)
        part = chosen.of_volume(op.only, volume.name)
        if before != store and part is not Coverage.NONE and (before or not volume.away):
            # A volume that is between two Raft groups is served later with this record. Neither group has copied its last data.
            is_whole = op.whole and part is Coverage.ALL and not volume.away
            moving = {"far_store": before, "store_since": numbers.counter(txn, keys.NEXT_SLICE)}
            changes: dict[str, object] = {**(slice_classes.leaving_store(old) if is_whole else moving)}
            if is_whole and old.get("far_store"):
                changes["far_store"] = ""
            if op.former_store and before != store_at(op.former_store, volume.settings_json):
                changes["site_stores"] = old.get("site_stores", {}) | {op.former_store: before}
            settings = _changed(volume.settings_json, store=store, **changes)
            txn.put(key, codec.encode_volume(volume._replace(settings_json=settings)))
