"""Repairs snapshots (I49, I50).

The catalog of snapshots and their lists of changed keys are rebuilt from the snapshots' records and the saved versions of keys.

A lost saved version, or the lost history of an inode, cannot be reconstructed. The snapshots that contain the inode would show
wrong contents, so they are deleted, and the service removes them as usual. This stage must run before unreadable keys are
deleted, because these keys identify the affected inodes.
"""

from __future__ import annotations

from keelfs.core import codec, keys
from keelfs.core.invariants import State
from keelfs.core.invariants.snapshots import SnapshotRecount
from keelfs.core.repair.planned_changes import PlannedChanges, RepairNotes
from keelfs.core.snapshots import history
from keelfs.core.snapshots.catalog import ANYWHERE
from keelfs.core.snapshots.history import Span


def repair(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    recount = SnapshotRecount(state)
    spans = {volume_span for ino in recount.broken for volume_span in _containing(state, recount, ino)}
    for name in sorted(recount.living):
        snapshot = recount.records[name]
        if any(volume == snapshot.volume and span.has(snapshot) for volume, span in spans):
            recount.living.remove(name)
            location = snapshot.path.decode(errors="replace") or snapshot.directory
            label = f"snapshot {snapshot.name.decode(errors='replace')!r} of {location}"
            notes.lost(f"{label} in volume {snapshot.volume} is deleted: it has lost an old version of a file or directory")
    corrections = recount.wrong_changes | recount.wrong_catalog()
    for ino in recount.broken:
        corrections |= dict.fromkeys([keys.history(ino), *[key for key, _ in state.txn.scan(_versions_prefix(ino))]])
    for key, value in corrections.items():
        if value is not None:
            planned.put(key, value)
            continue
        if key[:1] == keys.SNAPSHOT_NAME and state.get(key) and not _is_recorded(state, recount, key):
            notes.lost(f"snapshot {key[13:].decode(errors='replace')!r} of directory {keys.number_at(key, 5)} has no record")
        planned.delete(key)


def _is_recorded(state: State, recount: SnapshotRecount, name_key: bytes) -> bool:
    return (keys.short_at(name_key, 1), codec.decode_counter(state.get(name_key) or b"")) in recount.records


def _versions_prefix(ino: int) -> bytes:
    return keys.VERSION + ino.to_bytes(8)


def _containing(state: State, recount: SnapshotRecount, ino: int) -> list[tuple[int, Span]]:
    """Return the snapshots that may read a saved version of an inode, as pairs of a volume and a range of snapshots."""
    inode_history = recount.history_of(ino)
    spans = [(inode_history.volume, span) for span in inode_history.spans] if inode_history else []
    for key, value in state.pairs(_versions_prefix(ino)):
        if (number := keys.of_version(key)[1]) > (inode_history.newest if inode_history else 0):
            spans.append((history.decode_saved(value).volume, Span(ANYWHERE, 0, 0, number)))
    return spans
