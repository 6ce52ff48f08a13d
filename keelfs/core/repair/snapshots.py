"""Repairs snapshots (I49, I50). The catalog and the list of changes follow from the records and the saved versions.

A lost version or history cannot be made again. The snapshots that contain its inode would show wrong contents, so they are
deleted, and the service removes them as usual. This stage comes first, because unreadable keys tell which inodes they were for.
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
    found = SnapshotRecount(state)
    spans = {one for ino in found.broken for one in _containing(state, found, ino)}
    for name in sorted(found.living):
        one = found.records[name]
        if any(volume == one.volume and span.has(one) for volume, span in spans):
            found.living.remove(name)
            what = f"snapshot {one.name.decode(errors='replace')!r} of {one.path.decode(errors='replace') or one.directory}"
            notes.lost(f"{what} in volume {one.volume} is deleted: it has lost an old version of a file or directory")
    wrong = found.wrong_changes | found.wrong_catalog()
    for ino in found.broken:
        wrong |= dict.fromkeys([keys.history(ino), *[key for key, _ in state.txn.scan(_versions(ino))]])
    for key, value in wrong.items():
        if value is not None:
            planned.put(key, value)
            continue
        if key[:1] == keys.SNAPSHOT_NAME and state.get(key) and not _is_recorded(state, found, key):
            notes.lost(f"snapshot {key[13:].decode(errors='replace')!r} of directory {keys.number_at(key, 5)} has no record")
        planned.delete(key)


def _is_recorded(state: State, found: SnapshotRecount, name_key: bytes) -> bool:
    return (keys.short_at(name_key, 1), codec.decode_counter(state.get(name_key) or b"")) in found.records


def _versions(ino: int) -> bytes:
    return keys.VERSION + ino.to_bytes(8)


def _containing(state: State, found: SnapshotRecount, ino: int) -> list[tuple[int, Span]]:
    """The snapshots that may read a saved version of an inode, each span with its volume."""
    past = found.history_of(ino)
    spans = [(past.volume, span) for span in past.spans] if past else []
    for key, value in state.pairs(_versions(ino)):
        if (number := keys.of_version(key)[1]) > (past.newest if past else 0):
            spans.append((history.decode_saved(value).volume, Span(ANYWHERE, 0, 0, number)))
    return spans
