"""Splits the changes of a plan into operations small enough for a log entry.

Related changes are in one operation as long as they fit. A larger plan is applied in key order. If it is interrupted, the state
is as damaged as before or less, and the next repair checks it again."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from keelfs.core import codec, keys
from keelfs.core.entry import Repair
from keelfs.core.errors import CorruptState
from keelfs.core.model import Correction, KeyChange
from keelfs.core.ops.repair import CHANGES_MAX, digest
from keelfs.core.repair.planned_changes import PlannedChange

#: Limit per operation: well below the limits of log entries and messages.
STEP_BYTES: Final = 2 << 20


def steps(changes: Iterable[PlannedChange]) -> Iterator[Repair]:
    """The operations that apply `changes`."""
    made: list[KeyChange] = []
    corrections: list[Correction] = []
    size = 0
    for change in changes:
        more = len(change.key) + len(change.new or b"") + 32
        if (made or corrections) and (size + more > STEP_BYTES or len(made) + len(corrections) >= CHANGES_MAX):
            yield Repair(tuple(made), tuple(corrections))
            made, corrections, size = [], [], 0
        size += more
        correction = _correction(change)
        if correction is not None:
            corrections.append(correction)
        else:
            made.append(KeyChange(change.key, digest(change.old), change.new))
    if made or corrections:
        yield Repair(tuple(made), tuple(corrections))


def _correction(change: PlannedChange) -> Correction | None:
    """The difference, if only the usage differs."""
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
            was, now = codec.decode_account(old), codec.decode_account(new)
            if (was.parent, was.height, was.limits, was.inherited) != (now.parent, now.height, now.limits, now.inherited):
                return None
            return Correction(key, now.bytes - was.bytes, now.files - was.files, now.dirs - was.dirs)
    except CorruptState:
        pass
    return None
