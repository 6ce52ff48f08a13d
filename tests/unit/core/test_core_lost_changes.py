"""The records of lost changes in the state (keelfs/core/lost_changes.py)."""

from __future__ import annotations

import errno

import pytest

from keelfs.core import entry as e
from keelfs.core import keys, lost_changes, reads, receipts
from keelfs.core.cluster import move_keys
from tests.kit.core.core_world import SECOND, World
from tests.kit.core.soundness import require_sound

LOST = 1001  # a session that has ended


def lost_keys(world: World) -> list[bytes]:
    return [key for key in world.txn.data if key[:1] in (keys.LOST_SESSION, keys.LOST_DIRECTORY, keys.LOST_REPORT)]


def lose(world: World, count: int) -> tuple[int, ...]:
    """Make directories with the names 0, 1, ..., and record them."""
    inos = tuple(world.inode_of(e.MkDir(world.root, b"%d" % number, 0o755, 0, e.ROOT)).ino for number in range(count))
    assert not world.serve(e.NoteLostChanges(world.volume, LOST, "node7", inos)).errno
    return inos


def send(world: World, op: e.Op, ticket: bytes = b"", incomplete: e.Incomplete | None = None) -> e.Result:
    session = world.serve(e.OpenSession(world.volume, world.root, b"", "", "portal", stateless=True)).first
    return world.apply(e.Item(session, 1, 0, op, ticket=ticket, incomplete=incomplete))[0]


def rename(world: World) -> e.Rename:
    return e.Rename(world.root, b"0", world.root, b"published", 0, e.ROOT)


def trim(world: World, session: int = LOST, *, written_back: bool = False) -> list[int]:
    """Return how many keys each step has deleted."""
    counts = []
    while count := world.serve(e.TrimLostChanges(world.volume, session, written_back)).count:
        counts.append(count)
        require_sound(world.txn)
    return counts


def test_the_refusal_of_a_marked_rename_is_the_outcome_of_its_ticket_without_a_settle() -> None:
    inos, ticket = lose(world := World(), 1), receipts.ticket(b"1", b"rename")
    assert send(world, rename(world), ticket, e.Incomplete(inos, "why")).errno == errno.EIO
    assert send(world, rename(world), ticket).errno == errno.EALREADY
    outcome = send(world, e.Settle(ticket, errno.EALREADY, ""))
    assert (outcome.errno, outcome.count, outcome.detail) == (0, errno.EIO, "why")
    assert world.resolve("0") == inos[0]


def test_an_attempt_whose_ticket_has_an_outcome_does_not_use_up_the_report() -> None:
    inos, ticket = lose(world := World(), 1), receipts.ticket(b"1", b"rename")
    send(world, e.Settle(ticket, errno.ENOENT, ""))
    assert send(world, rename(world), ticket, e.Incomplete(inos, "why")).errno == errno.EALREADY
    assert not lost_changes.reported_version(world.txn, world.volume, inos[0])


@pytest.mark.parametrize("written_back", [False, True])
def test_a_record_ends_in_bounded_steps_and_its_report_after_it(monkeypatch: pytest.MonkeyPatch, written_back: bool) -> None:
    monkeypatch.setattr(lost_changes, "STEP", 2)
    inos = lose(world := World(), 4)
    send(world, rename(world), incomplete=e.Incomplete(inos[:1], "why"))
    world.waited_ns += lost_changes.KEPT_NS - 60 * SECOND
    assert (trim(world), trim(world, 0)) == ([], [])
    world.waited_ns += 0 if written_back else 60 * SECOND
    assert (trim(world, written_back=written_back), trim(world, 0)) == ([2, 2, 1], [1])
    assert not lost_keys(world)


def test_a_record_ends_with_its_last_directory() -> None:
    inos = lose(world := World(), 2)
    assert not world.do(e.RmDir(world.root, b"0", e.ROOT)).errno
    trim(world)
    assert tuple(lost_changes.directories(world.txn, world.volume, LOST)) == inos[1:]
    assert not world.do(e.RmDir(world.root, b"1", e.ROOT)).errno
    trim(world)
    assert not lost_keys(world)


def test_a_move_takes_all_keys_along_and_keeps_the_age_of_a_record() -> None:
    inos = lose(world := World(), 1)
    send(world, rename(world), incomplete=e.Incomplete(inos, "why"))
    assert len(lost_keys(world)) == 3
    assert set(lost_keys(world)) <= set(move_keys.scan(world.txn, world.volume))
    volume, record = reads.volume(world.txn, world.volume), lost_changes.find(world.txn, world.volume, LOST)
    [(_, value)] = move_keys.changes(world.txn, volume, keys.lost_session(volume.id, LOST), 7 * SECOND)
    assert lost_changes.decode(LOST, value) == record._replace(steady_ns=record.steady_ns + 7 * SECOND)


def test_a_destroyed_volume_keeps_no_record_and_gets_no_new_one() -> None:
    inos = lose(world := World(), 3)
    send(world, rename(world), incomplete=e.Incomplete(inos[:1], "why"))
    while world.serve(e.DestroyVolume(world.volume, 1)).count:
        require_sound(world.txn)
        assert world.serve(e.NoteLostChanges(world.volume, LOST, "node7", inos)).errno == errno.ENOENT
    assert not lost_keys(world)
