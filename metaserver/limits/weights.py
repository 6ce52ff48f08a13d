"""Estimates what a change costs the leader, in units of a create.

The real cost is known only when the change is applied (throttle.py). Until then it weighs 1, plus its size, plus its row here.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from keelfs.core import entry as ops

UNIT_S: Final = 30e-6
UNIT_BYTES: Final = 8192
#: So many supplementary groups of a caller count as one unit: decoded, they take about UNIT_BYTES.
UNIT_GROUPS: Final = 256

EXTRA: Final[dict[type, Callable[[Any], int]]] = {
    ops.CommitSlices: lambda op: len(op.slices) // 2,
    ops.Run: lambda op: len(op.steps),
    ops.NoteReads: lambda op: len(op.inodes) // 4,
    ops.FinishDeletes: lambda op: len(op.slices) // 4,
    ops.CompactChunk: lambda op: 32 + len(op.ranges) // 8,
    ops.Repack: lambda op: 32 + len(op.chunks) + len(op.copies) // 8,
    ops.CopyRange: lambda op: min(op.length >> 16, 32),
    ops.Fallocate: lambda op: min(op.length >> 20, 32),
    ops.AllocateIds: lambda op: 4 + len(op.returned) // 16,
    ops.CreateSnapshot: lambda op: 8 + op.path.count(b"/") // 8,
    ops.DeleteSnapshot: lambda _: 8,
    ops.HoldSnapshot: lambda _: 2,
    ops.Clone: lambda _: -1,  # it waits outside the write queue, perhaps for minutes
}
