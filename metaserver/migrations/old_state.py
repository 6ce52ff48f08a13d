"""Converts the data directory of a program from before 0.4.0 (formats 3 to 8) into a new state. The old one is only read.

1. Refuse a state that lacks entries of its log, or has something that cannot be kept.
2. Copy each record in its new layout (old_records.py).
3. Add what the old formats lack: the records of the trash, and the number of attributes of inodes in snapshots.
4. Let fsck's repair recount usage by today's rules, and refuse if it finds anything else.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterator
from itertools import batched
from pathlib import Path
from typing import Final

from keelfs.base.errors import ClientError
from keelfs.base.manual import OLD_DATA_STEPS
from keelfs.core import codec, keys, reads
from keelfs.core.cluster import formats
from keelfs.core.errors import CorruptState
from keelfs.core.inode import xattrs
from keelfs.core.inode.inode_flags import TRASHED
from keelfs.core.model import Inode
from keelfs.core.repair.plan import plan
from keelfs.core.repair.planned_changes import PlannedChanges
from keelfs.core.snapshots import history
from keelfs.core.space import budgets
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.migrations import old_log, old_records
from keelfs.metaserver.store.lmdb_store import LmdbStore
from keelfs.raft.log.disk import RealDisk
from keelfs.raft.offline.founding import STATE_NAME

#: From this format on, the entries of the trash have records.
_TRASH_RECORDS: Final = 7
#: The invariants about sums whose rules have changed: of files, volumes, attributes, accounts, budgets and snapshots.
_RECOUNTED: Final = frozenset({10, 14, 18, 27, 28, 29, 48, 49})
_HOUR_NS: Final = 3600 * 10**9
_RUN_KEYS: Final = 4096


@contextlib.contextmanager
def opened(directory: Path) -> Iterator[LmdbStore]:
    """Open an old state that can be converted, and keep its server from starting.

    Raises ClientError, LogCorrupt, StoreError, OSError.
    """
    if not old_log.is_old(directory):
        if nodes := sorted(filter(old_log.is_old, directory.glob("*/"))):  # as `keelfs up` has arranged them
            raise ClientError(f"{directory} only contains data directories; name one, such as {nodes[0]}")
        raise ClientError(f"{directory} is not the data directory of a KeelFS older than 0.4.0; later ones need no conversion")
    disk = RealDisk()
    with contextlib.ExitStack() as stack:
        stack.callback(disk.close, disk.lock(os.fspath(directory)))
        state = stack.enter_context(contextlib.closing(LmdbStore.open(directory / STATE_NAME, create=False, readonly=True)))
        try:
            if obstacle := old_log.why_incomplete(directory, state.index) or _obstacle(state):
                raise ClientError(f"{directory} cannot be converted: {obstacle} (see {OLD_DATA_STEPS})")
            yield state
        except (CorruptState, ValueError) as error:
            raise _inconsistent(str(error)) from error


def _obstacle(state: ReadTxn) -> str:
    if state.get(keys.MIRROR) is not None:
        return "it is a mirror. Convert its source, and create the mirror anew"
    if state.get(keys.FENCE) is not None:
        return "another cluster has replaced it. Convert that one"
    if any(state.scan(keys.MOVE)):
        return "a volume is moving between Raft groups. Let the old program finish that"
    for volume in reads.volumes(state):
        if json.loads(volume.settings_json or "{}").get("far_store"):
            return f"volume {volume.name} is moving to another store. Finish that with the old program"
    return ""


def convert(old: LmdbStore, new: LmdbStore) -> None:
    """Fill an empty store with an old state, in format 10. Call it inside `opened`. Raises ClientError, StoreError."""
    _copy(old, new)
    additions = PlannedChanges(new)
    if codec.decode_counter(old.get(keys.FORMAT) or codec.encode_counter(0)) < _TRASH_RECORDS:
        _record_trash(additions, new)
    _count_saved_attributes(additions, new)
    additions.put(keys.FORMAT, codec.encode_counter(formats.OLDEST))
    new.write({change.key: change.new for change in additions.changes()}, old.index, old.digest)
    new.renew()
    recount = plan(new)
    unexpected = [violation for violation in recount.found if violation.number not in _RECOUNTED]
    if faults := [*unexpected, *recount.left, *recount.losses]:
        raise _inconsistent(str(faults[0]))
    new.write({change.key: change.new for change in recount.changes}, old.index, old.digest)
    new.renew()


def _inconsistent(fault: str) -> ClientError:
    return ClientError(
        f"the converted state would break a rule of this release ({fault}). Run `keelfs fsck --repair` with the old program, "
        f"and try again. If that finds nothing, move the volumes by dumps (see {OLD_DATA_STEPS})"
    )


def _copy(old: LmdbStore, new: LmdbStore) -> None:
    converted = ((key, old_records.convert(key, value)) for key, value in old.full_scan())
    with contextlib.ExitStack() as stack:
        incoming = new.receive(old.index, old.digest)
        stack.callback(incoming.discard)
        for run in batched(((key, value) for key, value in converted if value is not None), _RUN_KEYS, strict=False):
            incoming.add(list(run))
        incoming.finish()
        new.adopt(incoming)


def _record_trash(additions: PlannedChanges, state: ReadTxn) -> None:
    """Record each entry of the trash. It is charged to no quota's budget, so none is evicted before it expires."""
    for volume in reads.volumes(state):
        if volume.destroyed or (record := state.get(keys.trash(volume.id))) is None:
            continue
        for _, hour in _children(state, codec.decode_trash(record).ino):
            additions.store(hour._replace(btime_ns=(hour.btime_ns // _HOUR_NS + 1) * _HOUR_NS))  # the end of the hour
            for _, owner in _children(state, hour.ino):
                for cookie, entry in _children(state, owner.ino):
                    if entry.parent:  # an entry with other names has no record
                        removal = budgets.Removal(budgets.Stage.KEPT, volume.id, 0, cookie, budgets.NOTHING, ())
                        budgets.add(additions, entry.ino, removal)
                        additions.store(entry._replace(flags=entry.flags | TRASHED))


def _children(state: ReadTxn, directory: int) -> Iterator[tuple[int, Inode]]:
    """Yield the cookie and the inode of each entry, the oldest first."""
    for key, value in state.scan(keys.listings(directory)):
        ino = codec.decode_listing(value)[0]
        yield keys.number_at(key, 9), codec.decode_inode(ino, state.get(keys.inode(ino)) or b"")


def _count_saved_attributes(additions: PlannedChanges, state: ReadTxn) -> None:
    """Add the number of attributes to `xattr_list` of the inodes that snapshots keep. The repair recounts only live ones."""
    for version_key, value in state.scan(keys.VERSION):
        key, number = keys.of_version(version_key)
        if key[:1] != keys.INODE or (saved := history.decode_saved(value)).value is None:
            continue
        inode = codec.decode_inode(keys.number_at(key), saved.value)
        if inode.xattr_list:
            counted = sum(xattrs.listed(name) - len(name) - 1 for name in _attribute_names(state, inode.ino, number))
            encoded = codec.encode_inode(inode._replace(xattr_list=inode.xattr_list + counted))
            additions.put(version_key, history.encode_saved(saved._replace(value=encoded)))


def _attribute_names(state: ReadTxn, ino: int, snapshot: int) -> Iterator[bytes]:
    prefix = keys.xattrs(ino)
    live = {key for key, _ in state.scan(prefix)}
    for key in live | {keys.of_version(key)[0] for key, _ in state.scan(keys.versions_of_all(prefix))}:
        version = history.version_for(state, key, snapshot)
        if key in live if version is None else version[1].value is not None:
            yield key[len(prefix) :]
