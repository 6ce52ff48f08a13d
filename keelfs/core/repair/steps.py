"""Splits the changes of a plan into operations small enough for a log entry.

Related changes are in one operation as long as they fit. A larger plan is applied in key order. If it is interrupted, the state
is no more damaged than before, and the next repair checks it again."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.entry import Repair
from keelfs.core.errors import CorruptState
from keelfs.core.model import Correction, KeyChange
from keelfs.core.ops.repair import CHANGES_MAX, digest
from keelfs.core.repair.planned_changes import PlannedChange

#: Limit per operation: well below the limits of log entries and messages.
STEP_BYTES: Final = 2 << 20
_BESIDES_USAGE: Final = attrgetter("parent", "height", "limits", "inherited", "repeated", "unnamed")


def steps(changes: Iterable[PlannedChange]) -> Iterator[Repair]:
    """The operations that apply `changes`."""
    key_changes: list[KeyChange] = []
    corrections: list[Correction] = []
    size = 0
    for change in changes:
        change_bytes = len(change.key) + len(change.new or b"") + 32
        if (key_changes or corrections) and (
            size + change_bytes > STEP_BYTES or len(key_changes) + len(corrections) >= CHANGES_MAX
        ):
            yield Repair(tuple(key_changes), tuple(corrections))
            key_changes, corrections, size = [], [], 0
        size += change_bytes
        correction = _correction(change)
        if correction is not None:
            corrections.append(correction)
        else:
            key_changes.append(KeyChange(change.key, digest(change.old), change.new))
    if key_changes or corrections:
        yield Repair(tuple(key_changes), tuple(corrections))


def _correction(change: PlannedChange) -> Correction | None:
    """Express the change as a usage delta. Return None if anything besides the usage changes."""
    key, old, new = change
    if old is None or new is None:
        return None
    try:
        if key[:1] == keys.LEDGER:
            before, after = codec.decode_ledger(old), codec.decode_ledger(new)
            if before.settings != after.settings:
                return None
            return Correction(key, after.usage.bytes - before.usage.bytes, after.usage.inodes - before.usage.inodes, 0)
        if key[:1] in (keys.TREE, keys.OWNER):
            stored, recounted = codec.decode_account(old), codec.decode_account(new)
            if _BESIDES_USAGE(stored) != _BESIDES_USAGE(recounted):
                return None
            return Correction(key, recounted.bytes - stored.bytes, recounted.files - stored.files, recounted.dirs - stored.dirs)
    except CorruptState:
        pass
    return None
