"""How the commands handle the phases of a move. tests/system/cluster/test_moves.py uses real servers."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from keelfs.admin.node import groups, objections
from keelfs.admin.node.problems import Problem, ProblemKind
from keelfs.admin.volume import relocation
from keelfs.base.errors import ClientError
from keelfs.core.cluster.moves import Phase
from keelfs.protos.admin_pb2 import ListVolumesReply, MoveStatus, RaftGroup, Volume


def status(phase: Phase, group: int, other_group: int = 0) -> MoveStatus:
    return MoveStatus(phase=phase.word, group=group, other_group=other_group)


@pytest.mark.parametrize(("phase", "target"), [(Phase.COPYING, 3), (Phase.PAUSED, 3), (Phase.ARRIVED, 1)])
def test_a_repeated_drain_keeps_the_target_of_a_move_in_progress(
    monkeypatch: pytest.MonkeyPatch, phase: Phase, target: int
) -> None:
    client = Mock()
    client.groups.return_value = [RaftGroup(number=number, answers=True, volumes=number) for number in (1, 2, 3)]
    client.of_group(2).own_volumes.side_effect = [[Volume(name="v")], []]
    client.of_group(2).own_list.return_value = ListVolumesReply()
    client.move_status.return_value = status(phase, 2, 3)
    monkeypatch.setattr(relocation, "move", move := Mock())
    groups.drain(client, 2, print, force=True)
    move.assert_called_once_with(client, "v", target, print)


@pytest.mark.parametrize("unfit", [{1}, {1, 3}])
def test_a_drain_avoids_the_groups_whose_health_speaks_against_it(monkeypatch: pytest.MonkeyPatch, unfit: set[int]) -> None:
    client, full = Mock(), Problem(ProblemKind.DISK_FULL, "n1", "the disk of n1 is full", "free space")
    client.groups.return_value = [
        RaftGroup(number=number, answers=True, volumes=count) for number, count in {1: 1, 2: 9, 3: 2}.items()
    ]
    client.of_group(2).own_volumes.side_effect = [[Volume(name="v")], []]
    client.of_group(2).own_list.return_value = ListVolumesReply()
    client.move_status.return_value = status(Phase.HERE, 2)
    monkeypatch.setattr(relocation, "move", move := Mock())
    monkeypatch.setattr(objections, "view_of", Mock())
    monkeypatch.setattr(objections, "to_volume_move", lambda _view, _origin, target: [full] * (target in unfit))
    if 3 in unfit:
        with pytest.raises(ClientError, match="the disk of n1 is full"):
            groups.drain(client, 2, print)
        client.set_group.assert_not_called()
    else:
        groups.drain(client, 2, print)
        move.assert_called_once_with(client, "v", 3, print)


@pytest.mark.parametrize(("was_marked", "state"), [(False, "gets new volumes again"), (True, "still gets no new volumes")])
@pytest.mark.parametrize("failing", ["own_volumes", "move_status"])
def test_a_failed_drain_leaves_the_draining_flag_unchanged(failing: str, was_marked: bool, state: str) -> None:
    client = Mock()
    client.of_group.return_value = client
    client.groups.return_value = [RaftGroup(number=1, answers=True), RaftGroup(number=2, draining=was_marked)]
    client.own_list.return_value = ListVolumesReply()
    client.own_volumes.return_value = [Volume(name="v")]
    getattr(client, failing).side_effect = ClientError("the cause")
    with pytest.raises(ClientError, match=f"(?s){state}.*the cause"):
        groups.drain(client, 2, print)
    assert client.set_group.call_args.kwargs.get("draining", False) == was_marked


def test_a_move_back_to_the_group_that_a_volume_has_just_left_checks_the_mirrors() -> None:
    client = Mock()
    client.move_status.side_effect = [status(Phase.ARRIVED, 2, 1), status(Phase.HERE, 2), status(Phase.HERE, 1)]
    client.of_volume("v").mirrors.return_value = [Mock(site="one")]
    client.of_group(1).mirrors.return_value = []
    with pytest.raises(ClientError, match="a mirror would lose volume v"):
        relocation.move(client, "v", 1, print)
