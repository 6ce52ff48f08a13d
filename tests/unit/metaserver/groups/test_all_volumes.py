"""Commands that need all volumes, while a volume moves or a Raft group is down."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from keelfs.admin.node import all_groups
from keelfs.admin.node.groups import drain
from keelfs.admin.volume import relocation
from keelfs.base.errors import ClientError
from keelfs.cli.commands import junction
from keelfs.metaserver.groups import departure
from keelfs.protocol.volume_lists import joined_volumes
from keelfs.protos.admin_pb2 import Volume
from keelfs.rpc.admin_client import AdminClient
from tests.kit.servers.raft_groups import groups


@pytest.mark.full
@pytest.mark.parametrize("caller", ["client", "command"])
@pytest.mark.parametrize("source", [1, 2])
async def test_the_volume_list_includes_a_volume_that_moves_during_the_listing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: int, caller: str
) -> None:
    def list_during_move(client: AdminClient) -> list[Volume]:
        answers = {3 - source: client.of_group(3 - source).own_list()}
        relocation.move(client, "v", 3 - source, print)
        answers[source] = client.of_group(source).own_list()
        monkeypatch.setattr(AdminClient, "own_list", lambda self: answers[self.group])
        if caller == "client":
            return client.volumes()
        return all_groups.volumes(client.addresses, lambda addresses: closing(client.elsewhere(addresses))).value

    async with groups(tmp_path, 2) as cluster:
        await cluster.create("v", source)
        assert [volume.name for volume in await cluster.admin(list_during_move)] == ["v"]


def test_the_volume_list_keeps_both_volumes_if_a_restore_reused_an_id() -> None:
    assert len(joined_volumes([[Volume(name="a", id=1)], [Volume(name="b", id=1)]])) == 2


async def test_a_drain_waits_for_a_paused_move_into_the_group(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def send_rest_after_pause(*arguments: Any) -> None:
        paused.set()
        await resume.wait()
        await send_rest(*arguments)

    send_rest, paused, resume, loop = (
        vars(departure.Departure)["_send_rest"],
        asyncio.Event(),
        asyncio.Event(),
        asyncio.get_running_loop(),
    )
    monkeypatch.setattr(departure.Departure, "_send_rest", send_rest_after_pause)
    monkeypatch.setattr(relocation, "_REPORT_S", 0)
    async with groups(tmp_path, 2) as cluster:
        await cluster.create("v", 1)
        await cluster.admin(lambda client: client.move_volume("v", 2))
        await paused.wait()
        await cluster.admin(lambda client: drain(client, 2, lambda _: loop.call_soon_threadsafe(resume.set)))
        assert await cluster.admin(lambda client: relocation.rests_in(client, "v", 1))


@pytest.mark.full
async def test_destroy_warns_of_a_junction_in_another_group(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with groups(tmp_path, 2) as cluster:
        for name, group in (("top", 2), ("other", 2), ("data", 1)):
            await cluster.create(name, group)
        await cluster.admin(lambda client: client.set_junction("top", b"j", "data"))
        await cluster.admin(lambda client: junction.warn_if_attached(client, "data"))
        assert "volume data is attached in top." in capsys.readouterr().err


async def test_listing_a_tokens_volumes_fails_if_one_of_their_groups_is_down(tmp_path: Path) -> None:
    def reachable_volumes(client: AdminClient) -> list[str]:
        client.election_s = 0
        return [attachment.volume for attachment in junction.reachable(client, "top", b"", is_lenient=True)]

    async with groups(tmp_path, 2) as cluster:
        for name, group, below in (("top", 1, "data"), ("data", 2, "missing")):
            await cluster.create(name, group)
            await cluster.admin(lambda client: client.set_junction(name, b"j", below))  # noqa: B023
        assert await cluster.admin(reachable_volumes) == ["data", "missing"]
        await cluster.stop(2)
        with pytest.raises(ClientError, match="cannot list the junctions of volume data"):
            await cluster.admin(reachable_volumes)
