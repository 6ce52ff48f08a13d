"""Repairs the state of clients (I16, I17, I25, I26, I36).

This closes sessions whose records are incomplete, corrects the locks, and rebuilds the two indexes of locks. A client whose
session is closed here opens a new one, as after an expiry. The locks of a file are granted again in their stored order, and a
lock that conflicts with an earlier one is lost.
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
    live_sessions = {
        number
        for number, session in state.sessions.items()
        if session.volume in state.volumes and number in acked and acked[number].volume == session.volume
    }
    for number in sorted((state.sessions.keys() | acked.keys()) - live_sessions):
        planned.delete(keys.session(number))
        planned.delete(keys.session_acked(number))
        notes.lost(f"session {number}; its client opens a new one")
    for key, _ in state.pairs(keys.RESULT):
        number = keys.number_at(key)
        if number not in live_sessions or keys.number_at(key, 9) <= acked[number].seq:
            planned.delete(key)
    for key, _ in chain(state.pairs(keys.LATE_WRITES), state.pairs(keys.CLAIM)):
        if keys.number_at(key) not in live_sessions:
            planned.delete(key)
    _repair_inode_allocations(planned, state, live_sessions)
    _repair_slice_allocations(planned, state, live_sessions, notes)
    lock_holders = {number for number in live_sessions if not 0 < acked[number].dormant < CLOSING}
    _repair_locks(planned, state, lock_holders, notes)


def _repair_inode_allocations(planned: PlannedChanges, state: State, live_sessions: set[int]) -> None:
    """Remove allocated ranges that overlap, are in use or belong to no session. Their numbers are never assigned again."""
    table = state.inodes
    last_taken = 0
    allocations = {keys.number_at(key): codec.decode_ranges(value) for key, value in state.pairs(keys.INODE_ALLOCATION)}
    all_ranges = [(first, last, number) for number, ranges in allocations.items() for first, last in ranges]
    valid_ranges: dict[int, list[tuple[int, int]]] = {number: [] for number in allocations}
    for first, last, number in sorted(all_ranges):
        row = table.first_from(first)
        in_use = row < len(table) and table.number[row] <= last
        if last_taken < first <= last and not in_use and (number in live_sessions or not number):
            valid_ranges[number].append((first, last))
            last_taken = last
    for number, ranges in valid_ranges.items():
        before = planned.get(keys.inode_allocation(number))
        if not ranges:
            planned.delete(keys.inode_allocation(number))
        elif before is None or sorted(codec.decode_ranges(before)) != ranges:
            planned.put(keys.inode_allocation(number), codec.encode_ranges(ranges))


def _repair_slice_allocations(planned: PlannedChanges, state: State, live_sessions: set[int], notes: RepairNotes) -> None:
    """Remove slice ranges that overlap an earlier range or belong to no session.

    A client cannot commit slices whose allocation it has lost.
    """
    allocations = {keys.number_at(key): codec.decode_ranges(value) for key, value in state.pairs(keys.SLICE_ALLOCATION)}
    valid_ranges: dict[int, list[tuple[int, int]]] = {number: [] for number in allocations}
    last_taken = 0
    all_ranges = [(first, last, number) for number, ranges in allocations.items() for first, last in ranges]
    for first, last, number in sorted(all_ranges):
        if last_taken < first <= last and (number in live_sessions or not number):
            valid_ranges[number].append((first, last))
            last_taken = last
    for number, ranges in valid_ranges.items():
        if ranges == allocations[number] and ranges:
            continue
        if ranges:
            planned.put(keys.slice_allocation(number), codec.encode_ranges(ranges))
        else:
            planned.delete(keys.slice_allocation(number))
        if number in live_sessions:
            notes.lost(f"some slice numbers of session {number}; current writes of its client may fail")
    for key, page in state.pairs(keys.SLICE_USES):
        if not slice_allocations.has_page(valid_ranges.get(slice_uses.session_of(page), ()), keys.number_at(key)):
            planned.delete(key)


def _repair_locks(planned: PlannedChanges, state: State, live_sessions: set[int], notes: RepairNotes) -> None:
    expected: dict[bytes, bytes] = {}
    counts: Counter[int] = Counter()
    table = state.inodes
    for key, value in state.pairs(keys.LOCKS):
        ino, kind = keys.number_at(key), key[9]
        before = locks.decode(value)
        row = table.find(ino)
        is_file = row != NOWHERE and table.mode[row] >> 12 == REGULAR
        volume = table.volume[row] if is_file else 0
        volume_sessions = {number for number in live_sessions if is_file and state.sessions[number].volume == volume}
        after = _valid_locks(before, volume_sessions)
        if after != before:
            notes.lost(f"some of the locks of inode {ino}")
            if after.held:
                planned.put(key, locks.encode(after))
            else:
                planned.delete(key)
        sessions = after.by_session()
        counts.update(sessions)
        expected |= {keys.locked_by(session, ino, kind): codec.MARK for session in sessions}
        for waiter in after.waiters:
            wait = codec.LockWait(ino, kind, waiter.lock.owner)
            expected[keys.lock_wait(waiter.lock.session, waiter.seq)] = codec.encode_lock_wait(wait)
    # The indexes and counts follow from the locks, so they are rebuilt, not checked.
    expected |= {keys.lock_count(session): codec.encode_counter(count) for session, count in counts.items()}
    for prefix in (keys.LOCKED_BY, keys.LOCK_WAIT, keys.LOCK_COUNT):
        for key, _ in state.pairs(prefix):
            if key not in expected:
                planned.delete(key)
    for key, value in expected.items():
        planned.put(key, value)


def _valid_locks(before: LockSet, sessions: set[int]) -> LockSet:
    """Rebuild a lock set by granting the valid locks of `sessions` one by one. Waiters that nothing blocks are dropped."""
    after = LockSet()
    for lock in before.held:
        is_valid = 0 <= lock.first <= lock.last <= locks.LAST and lock.type in (locks.F_RDLCK, locks.F_WRLCK)
        if is_valid and lock.session in sessions and not after.blockers(lock):
            after = after.set(lock)
    waiters = tuple([waiter for waiter in before.waiters if waiter.lock.session in sessions and after.blockers(waiter.lock)])
    return after._replace(waiters=waiters)
