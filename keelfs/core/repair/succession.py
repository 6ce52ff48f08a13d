"""Removes invalid positions of mirrors (I40), which the mirrors then report again, and corrects the epoch of a fence (I41)."""

from __future__ import annotations

from dataclasses import replace

from keelfs.core import codec, keys
from keelfs.core.cluster import succession
from keelfs.core.cluster.positions import decode
from keelfs.core.invariants import State
from keelfs.core.repair.planned_changes import PlannedChanges, RepairNotes


def repair(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    time = state.get(keys.TIME)
    now_ns = codec.decode_counter(time) if time is not None else 0
    for key, value in list(state.pairs(keys.MIRRORED_BY)):
        position = decode(key, value)
        if not position.now_ns <= position.reported_ns <= now_ns:
            planned.delete(key)
            notes.remark(f"the progress of mirror {position.cluster} was reset; the mirror reports it again")
    fence, epoch = succession.fence(planned), succession.epoch(planned)
    if fence is not None and fence.epoch <= epoch:
        planned.put(keys.FENCE, succession.encode(replace(fence, epoch=epoch + 1)))
        notes.remark(f"cluster {fence.cluster} still owns the data; this one accepts no writes")
