"""The index that `keelfs mirror wait` waits for, if the other clusters run 0.5.0 and so cannot be asked for it."""

from __future__ import annotations

import pytest

from keelfs.core.cluster import mirror
from keelfs.metaserver.admin.mirror_service import MirrorService
from keelfs.metaserver.errors import AdminError
from keelfs.metaserver.mirror import owner_index
from tests.kit.servers.mirrored import sites
from tests.kit.servers.stream_peer import ino_of


@pytest.fixture(autouse=True)
def _as_in_0_5(monkeypatch):
    status = MirrorService.Status

    async def without_owner_index(self, request, call):
        request.ask_owner_index = False
        return await status(self, request, call)

    monkeypatch.setattr(MirrorService, "Status", without_owner_index)


@pytest.mark.parametrize("is_chained", [False, True])
async def test_it_covers_the_journals_of_every_volume(tmp_path, monkeypatch, is_chained):
    async with sites(tmp_path, "far") as (source, copy):
        await source.make_volume("second")
        holders = {peer.attached.volume_id: peer for peer in [await source.peer(volume=name) for name in ("vol", "second")]}

        async def write_back(volume, _tops):
            """As after an election, when only a call about a volume waits for its mounts."""
            if volume:
                ino_of(await holders.pop(volume).create(b"journaled"))

        monkeypatch.setattr(source.server.leader_state.leases, "await_reports", write_back)
        position = mirror.find(copy.server.store)._replace(through=copy.admin * is_chained)
        index = await owner_index.ask(copy.server.resources, position)
        assert (holders, index) == ({}, source.server.resources.position())


async def test_a_mirror_in_between_does_not_answer_for_a_source_that_is_out_of_reach(tmp_path):
    async with sites(tmp_path, "far") as (_, copy):
        position = mirror.find(copy.server.store)._replace(through=copy.admin, source=copy.admin)  # a stranger answers there
        with pytest.raises(AdminError, match=f"upgrade the mirror at {copy.admin}"):
            await owner_index.ask(copy.server.resources, position)
