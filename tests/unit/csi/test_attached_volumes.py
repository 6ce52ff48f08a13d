"""The attribute `attachedVolumes` of a static volume."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from keelfs.base.errors import ClientError
from keelfs.csi.node.arguments import plan
from keelfs.csi.node.record import NodeMountRecord
from keelfs.csi.node.settings import PluginSettings
from keelfs.protos import csi_pb2 as csi
from tests.kit.csi.node_scene import capability


def planned(attached: str) -> NodeMountRecord:
    host = Mock(settings=PluginSettings(parameters={"mountImage": "keelfs:1", "mountSharing": "volume"}))
    request = csi.NodeStageVolumeRequest(volume_id="a", staging_target_path="/a", volume_capability=capability())
    request.volume_context.update(volume="main", attachedVolumes=attached)
    return plan(host, request)[0]


def test_a_claim_never_shares_a_mount_with_a_wider_token() -> None:
    records = [planned(attached) for attached in ("", "a", "a,b", "*")]
    assert [record.attached for record in records] == [(), ("a",), ("a", "b"), ("*",)]
    assert len({record.key for record in records}) == len(records)
    assert planned("b, a").key == planned("a,b").key


@pytest.mark.parametrize("attached", ["a/b", "a,*", "A", pytest.param("a," * 129, id="too many")])
def test_invalid_names_of_attached_volumes_are_refused(attached: str) -> None:
    with pytest.raises(ClientError, match="attachedVolumes: write up to 128"):
        planned(attached)
