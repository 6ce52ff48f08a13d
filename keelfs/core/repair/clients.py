"""Repairs the state of clients: closes incomplete sessions, corrects locks and rebuilds their two indexes (I16, I17, I25, I26,
I36).

A client whose session is closed here opens a new one, as after an expiry. If locks conflict, they are granted again in their
order, and those that conflict with an earlier one are lost.
"""

from __future__ import annotations

from collections import Counter
from itertools import chain

from keelfs.core import codec, keys
from keelfs.core.data import slice_allocations, slice_uses
from keelfs.core.invariants import State
from keelfs.core.invariants.inode_table import NOWHERE, REGULAR
from keelfs.core.lock import locks
from keelfs.core.lock.locks import LockSet
from keelfs.core.model import CLOSING
from keelfs.core.repair.planned_changes import PlannedChanges, RepairNotes


def repair(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    acked = {keys.number_at(key): codec.decode_acked(value) for key, value in state.pairs(keys.SESSION_ACKED)}
    whole = {
        number
        for number, session in state.sessions.items()
        if session.volume in state.volumes and number in acked and acked[number].volume == session.volume
    }
    for number in sorted((state.sessions.keys() | acked.keys()) - whole):
        planned.delete(keys.session(number))
        planned.delete(keys.session_acked(number))
        notes.lost(f"session {number}; its client opens a new one")
    for key, _ in state.pairs(keys.RESULT):
        number = keys.number_at(key)
        if number not in whole or keys.number_at(key, 9) <= acked[number].seq:
            planned.delete(key)
    for key, _ in chain(state.pairs(keys.LATE_WRITES), state.pairs(keys.CLAIM)):
        if keys.number_at(key) not in whole:
            planned.delete(key)
    _repair_inode_allocations(planned, state, whole)
    _repair_slice_allocations(planned, state, whole, notes)
    _repair_locks(planned, state, {number for number in whole if not 0 < acked[number].dormant < CLOSING}, notes)


def _repair_inode_allocations(planned: PlannedChanges, state: State, whole: set[int]) -> None:
    """Remove allocated ranges that overlap, are in use or belong to no session. Their numbers are never assigned again."""
    table = state.inodes
    last_taken = 0
    allocations = {keys.number_at(key): codec.decode_ranges(value) for key, value in state.pairs(keys.INODE_ALLOCATION)}
    held = [(first, last, number) for number, ranges in allocations.items() for first, last in ranges]
    kept: dict[int, list[tuple[int, int]]] = {number: [] for number in allocations}
    for first, last, number in sorted(held):
        row = table.first_from(first)
        in_use = row < len(table) and table.number[row] <= last
        if last_taken < first <= last and not in_use and (number in whole or not number):
            kept[number].append((first, last))
            last_taken = last
    for number, ranges in kept.items():
        before = planned.get(keys.inode_allocation(number))
        if not ranges:
            planned.delete(keys.inode_allocation(number))
        elif before is None or sorted(codec.decode_ranges(before)) != ranges:
            planned.put(keys.inode_allocation(number), codec.encode_ranges(ranges))


def _repair_slice_allocations(planned: PlannedChanges, state: State, whole: set[int], notes: RepairNotes) -> None:
    """Leave numbers that are allocated twice with one session, and remove allocations without a session. A client cannot commit
    slices whose allocation it lost."""
    allocations = {keys.number_at(key): codec.decode_ranges(value) for key, value in state.pairs(keys.SLICE_ALLOCATION)}
    kept: dict[int, list[tuple[int, int]]] = {number: [] for number in allocations}
    last_taken = 0
    for first, last, number in sorted(
        (first, last, number) for number, ranges in allocations.items() for first, last in ranges
    ):
        if last_taken < first <= last and (number in whole or not number):
            kept[number].append((first, last))
            last_taken = last
    for number, ranges in kept.items():
        if ranges == allocations[number] and ranges:
            continue
        planned.put(keys.slice_allocation(number), codec.encode_ranges(ranges)) if ranges else planned.delete(
            keys.slice_allocation(number)
        )
        if number in whole:
            notes.lost(f"some slice numbers of session {number}; current writes of its client may fail")
    for key, page in state.pairs(keys.SLICE_USES):
        if not slice_allocations.has_page(kept.get(slice_uses.session_of(page), ()), keys.number_at(key)):
            planned.delete(key)


def _repair_locks(planned: PlannedChanges, state: State, whole: set[int], notes: RepairNotes) -> None:
    wanted: dict[bytes, bytes] = {}
    counts: Counter[int] = Counter()
    table = state.inodes
    for key, value in state.pairs(keys.LOCKS):
        ino, kind, before = keys.number_at(key), key[9], locks.decode(value)
        row = table.find(ino)
        is_file = row != NOWHERE and table.mode[row] >> 12 == REGULAR
        volume = table.volume[row] if is_file else 0
        mine = {number for number in whole if is_file and state.sessions[number].volume == volume}
        after = _sound(before, mine)
        if after != before:
            notes.lost(f"some of the locks of inode {ino}")
            planned.put(key, locks.encode(after)) if after.held else planned.delete(key)
        counts.update(sessions := after.by_session())
        wanted |= {keys.locked_by(session, ino, kind): codec.MARK for session in sessions}
        for one in after.waiters:
            wait = codec.LockWait(ino, kind, one.lock.owner)
            wanted[keys.lock_wait(one.lock.session, one.seq)] = codec.encode_lock_wait(wait)
    # The indexes and counts follow from the locks, so they are rebuilt, not checked.
    wanted |= {keys.lock_count(session): codec.encode_counter(count) for session, count in counts.items()}
    for prefix in (keys.LOCKED_BY, keys.LOCK_WAIT, keys.LOCK_COUNT):
        for key, _ in state.pairs(prefix):
            if key not in wanted:
                planned.delete(key)
    for key, value in wanted.items():
        planned.put(key, value)


def _sound(before: LockSet, sessions: set[int]) -> LockSet:
    """The locks that can be held, granted again one by one. Requests that nothing blocks stop waiting."""
    after = LockSet()
    for lock in before.held:
        sane = 0 <= lock.first <= lock.last <= locks.LAST and lock.type in (locks.F_RDLCK, locks.F_WRLCK)
        if sane and lock.session in sessions and not after.blockers(lock):
            after = after.set(lock)
    waiters = tuple([one for one in before.waiters if one.lock.session in sessions and after.blockers(one.lock)])
    return after._replace(waiters=waiters)
