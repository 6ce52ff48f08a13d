"""`keelfs fsck --resume` while a volume moves between Raft groups."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from keelfs.admin.fsck.run import FsckOptions, run
from keelfs.admin.fsck.source import LiveCluster
from keelfs.base.errors import ClientError
from keelfs.base.saved_steps import saved_steps
from keelfs.base.terminal import byte_progress
from keelfs.core.entry import ReceiveVolume
from keelfs.core.ops.receive_volume import Receive
from keelfs.rpc.admin_client import AdminClient
from tests.kit.servers.raft_groups import groups


@pytest.mark.full
async def test_a_state_copied_during_a_move_is_neither_saved_nor_repaired(tmp_path: Path) -> None:
    def check(client: AdminClient) -> None:
        with saved_steps(tmp_path / "saved", "fsck", print) as steps, pytest.raises(ClientError, match="is moving"):
            run(LiveCluster(client, Mock(), steps), FsckOptions(repair=True, saved=steps), byte_progress, print)
        assert not any((tmp_path / "saved").iterdir())

    async with groups(tmp_path, 2) as cluster:
        await cluster.sites[1].apply(ReceiveVolume(2, Receive.BEGIN, "v", 2, 0, 1))
        await cluster.admin(check)
