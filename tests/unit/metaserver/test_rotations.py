"""The leader's queues of mounts that pass a lease among them."""

from __future__ import annotations

from functools import partial

from keelfs.metaserver.lease.rotations import MEMBERS_MAX, PAUSE_MAX_S, PAUSE_S, QUANTUM_MAX_S, Rotations

DIRECTORY = 7


def queued(members: int) -> tuple[Rotations, list[int]]:
    """Return a rotation of the sessions 1 to `members`, and a list to which each is appended when its wait ends."""
    rotations, released = Rotations(), list[int]()
    for session in range(1, members + 1):
        rotations.enqueue(session, DIRECTORY, 0)
        assert rotations.defer_until_quantum(session, partial(released.append, session)) == (session > 1)
    return rotations, released


def test_a_lease_rotates_among_sessions_in_order() -> None:
    rotations, released = queued(3)
    rotations.enqueue(1, DIRECTORY, 0)
    assert rotations.defer_until_quantum(1, partial(released.append, 1))
    assert released == [2]
    rotations.leave(2, 0)
    rotations.enqueue(3, DIRECTORY + 1, 0)
    assert released == [2, 3, 1]


def test_a_lease_rotation_ends_when_a_session_exceeds_its_time_slice() -> None:
    rotations, released = queued(3)
    rotations.pause_overdue(QUANTUM_MAX_S)
    assert not released
    rotations.pause_overdue(QUANTUM_MAX_S + 0.1)
    assert (released, rotations.directories) == ([2, 3], {})


def test_too_many_mounts_end_the_rotation() -> None:
    rotations, released = queued(MEMBERS_MAX)
    rotations.enqueue(99, DIRECTORY, 0)
    assert (len(released), rotations.directories) == (MEMBERS_MAX - 1, {})


def test_the_pause_between_lease_rotations_doubles_and_is_reset_after_a_quiet_period() -> None:
    rotations, now_s = queued(1)[0], 0.0
    for calm_s, length_s in ((0, PAUSE_S), (0, 2 * PAUSE_S), (0, 4 * PAUSE_S), (PAUSE_MAX_S, PAUSE_S)):
        rotations.pause(DIRECTORY, now_s := now_s + calm_s)
        rotations.enqueue(1, DIRECTORY, now_s + length_s - 0.01)
        assert not rotations.size(1)
        rotations.enqueue(1, DIRECTORY, now_s := now_s + length_s)
        assert rotations.size(1) == 1
