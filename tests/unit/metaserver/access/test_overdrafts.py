"""A tenant gets only a bounded amount of space by saying that its changes are accepted."""

from __future__ import annotations

import errno

import pytest

from keelfs.core import entry as ops
from keelfs.core.space import quotas
from keelfs.metaserver.lease import overdrafts
from keelfs.protos import meta_pb2 as pb
from tests.unit.metaserver.access.intruder import Intruder
from tests.unit.metaserver.access.neighbourhood import MIB, Street, journal, lease


@pytest.fixture(autouse=True)
def small_bounds(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, size in (("EXTENDING_MAX", 5 * MIB), ("CLAIMED_MAX", 41 * MIB)):
        monkeypatch.setattr(overdrafts, name, size)


async def commit(tenant: Intruder, ino: int, chunk: int, size: int = 10 * MIB, **reservation: int) -> int:
    number = (await tenant.ask(pb.AllocateIds(kind=ops.SLICE_IDS, count=1))).first_id
    slices = [pb.NewSlice(chunk=chunk, slice=number, size=size, len=size)]
    return (await tenant.ask(pb.CommitSlices(ino=ino, slices=slices, **reservation), accepted=True)).errno


async def test_a_debt_is_bounded_across_sessions_and_ends_when_the_quota_has_room(street: Street) -> None:
    eve, own = street.hostile, street.own
    await street.limit(own.top, MIB)
    assert [await commit(eve, own.file, chunk) for chunk in range(1, 6)] == [0, 0, 0, 0, errno.EDQUOT]
    assert any(note.HasField("limits_changed") for note in eve.notes)
    async with street.eve() as again:
        assert await commit(again, own.file, 6) == errno.EDQUOT
    assert await commit(eve, own.file, 1) == 0  # an overwrite needs no quota
    await street.limit(street.other.top, MIB)
    assert await commit(street.bob, street.other.file, 1) == 0
    assert not (await eve.ask(pb.SetAttr(ino=own.file, valid=ops.SetAttrValid.SIZE))).errno
    assert await commit(eve, own.file, 1) == 0


async def test_reserved_data_is_no_debt_if_the_limit_is_lowered(street: Street) -> None:
    eve, own = street.hostile, street.own
    await street.limit(own.top, 200 * MIB)
    pool = (await eve.ask(pb.ReserveQuota(ino=own.file, needed=120 * MIB))).pool
    await street.limit(own.top, MIB)
    outcomes = [await commit(eve, own.file, chunk, 60 * MIB, pool=pool, reserved_bytes=60 * MIB) for chunk in (1, 2, 3)]
    assert outcomes == [0, 0, errno.EDQUOT]


async def test_a_debt_stops_extensions_and_mappings(street: Street) -> None:
    eve, own = street.hostile, street.own
    await street.limit(own.top, MIB)
    answers, extensions = [], []
    for chunk in (1, 2, 3):
        answers.append((await eve.ask(pb.ReserveQuota(ino=own.file))).overdraft)
        extensions.append((await eve.ask(pb.SetAttr(ino=own.file, valid=ops.SetAttrValid.SIZE, size=chunk << 30))).errno)
        assert await commit(eve, own.file, chunk) == 0
    assert answers == [pb.OVERDRAFT_POSSIBLE, pb.OVERDRAFT_EXCESSIVE, pb.OVERDRAFT_EXCESSIVE]
    assert extensions == [0, errno.EDQUOT, errno.EDQUOT]


async def test_a_journal_overdraws_no_further_than_a_commit(street: Street) -> None:
    eve, own = street.hostile, street.own
    await lease(eve)
    await street.limit(own.top, MIB)
    for step in range(1, 10):
        await journal(eve, pb.Fallocate(ino=own.file, offset=step << 26, length=10 * MIB), accepted=True)
    assert quotas.of_directory(street.site.server.store, own.top).bytes // MIB == 40
