"""Which frames carry a position, and which position (invariant H2)."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from keelfs.client.session.connector import Connector
from keelfs.core.cluster import history
from keelfs.core.cluster.history import START, Position
from keelfs.metaserver.session.outbox import Outbox
from keelfs.metaserver.session.shown_position import ShownPosition
from keelfs.protos import meta_pb2 as pb
from tests.kit.core.core_world import DictTxn, World


def advance(world: World, epoch: int, entries: int) -> None:
    for _ in range(entries):
        history.advance(world.txn, epoch, world.volume)


@pytest.mark.parametrize(("next_epoch", "expected"), [(7, history.encode(Position(6, 7))), (8, b"")])
def test_a_lagging_node_shows_its_position_only_once_it_has_the_clients(next_epoch: int, expected: bytes) -> None:
    advance(world := World(), 7, 2)
    shown = ShownPosition(world.txn, world.volume, Position(4, 7))
    assert shown() == b""
    advance(world, next_epoch, 4)
    assert shown() == expected


def test_a_stream_shows_no_position_of_a_history_that_has_replaced_its_own() -> None:
    advance(world := World(txn=DictTxn()), 7, 2)
    older, shown = dict(world.txn.data), ShownPosition(world.txn, world.volume, START)
    advance(world, 7, 1)
    assert shown() == history.encode(Position(3, 7))
    world.txn.data = older
    advance(world, 8, 5)
    assert shown() == b""


async def test_a_granted_lock_has_a_position_but_renewals_and_invalidations_have_none() -> None:
    outbox = Outbox()
    outbox.position = lambda: b"position"
    outbox.notify(pb.Notification(lock_granted=pb.LockGranted(seq=1)))
    outbox.cut()
    outbox.frame.renewed = True
    outbox.notify_inode(7, data=True)
    assert [pb.ServerFrame.FromString(raw).position for raw in outbox.gather()] == [b"position", b""]


@pytest.mark.parametrize("position", [b"checked", b"later"])
async def test_a_client_attaches_again_if_it_was_shown_more_than_the_new_leader_has_checked(position: bytes) -> None:
    connector = Mock(_redial=AsyncMock(), _continue_with=AsyncMock())
    connector._session.position = position
    await Connector._fail_over(connector, Mock(attach=pb.Attach(position=b"checked")), AsyncMock())
    assert connector._redial.called == (position == b"later")
