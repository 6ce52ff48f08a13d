"""Commands that need all volumes, while one moves or a Raft group is away."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from keelfs.admin.node import all_groups
from keelfs.admin.node.groups import drain
from keelfs.admin.volume import relocation
from keelfs.admin_client import AdminClient
from keelfs.base.errors import ClientError
from keelfs.cli.commands import junction
from keelfs.metaserver.groups import departure
from keelfs.protocol.volume_lists import joined_volumes
from keelfs.protos.admin_pb2 import Volume
from tests.kit.servers.raft_groups import groups


@pytest.mark.full
@pytest.mark.parametrize("way", ["client", "command"])
@pytest.mark.parametrize("source", [1, 2])
async def test_a_list_has_a_volume_that_moves_between_the_answers_of_two_groups(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: int, way: str
) -> None:
    def listed(client: AdminClient) -> list[Volume]:
        answers = {3 - source: client.of_group(3 - source).own_list()}
        relocation.move(client, "v", 3 - source, print)
        answers[source] = client.of_group(source).own_list()
        monkeypatch.setattr(AdminClient, "own_list", lambda self: answers[self.group])
        if way == "client":
            return client.volumes()
        return all_groups.volumes(client.addresses, lambda addresses: closing(client.elsewhere(addresses))).value

    async with groups(tmp_path, 2) as cluster:
        await cluster.create("v", source)
        assert [one.name for one in await cluster.admin(listed)] == ["v"]


def test_a_list_has_both_volumes_if_a_restore_has_repeated_a_number() -> None:
    assert len(joined_volumes([[Volume(name="a", id=1)], [Volume(name="b", id=1)]])) == 2


async def test_a_drain_waits_for_a_volume_that_is_paused_on_its_way_to_the_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def held(*arguments: Any) -> None:
        paused.set()
        await go_on.wait()
        await send_rest(*arguments)

    send_rest, paused, go_on, loop = (
        vars(departure.Departure)["_send_rest"],
        asyncio.Event(),
        asyncio.Event(),
        asyncio.get_running_loop(),
    )
    monkeypatch.setattr(departure.Departure, "_send_rest", held)
    monkeypatch.setattr(relocation, "_REPORT_S", 0)
    async with groups(tmp_path, 2) as cluster:
        await cluster.create("v", 1)
        await cluster.admin(lambda client: client.move_volume("v", 2))
        await paused.wait()
        await cluster.admin(lambda client: drain(client, 2, lambda _: loop.call_soon_threadsafe(go_on.set)))
        assert await cluster.admin(lambda client: relocation.rests_in(client, "v", 1))


@pytest.mark.full
async def test_destroy_warns_of_a_junction_in_another_group(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with groups(tmp_path, 2) as cluster:
        for name, group in (("top", 2), ("other", 2), ("data", 1)):
            await cluster.create(name, group)
        await cluster.admin(lambda client: client.set_junction("top", b"j", "data"))
        await cluster.admin(lambda client: junction.warn_if_attached(client, "data"))
        assert "volume data is attached in top." in capsys.readouterr().err


async def test_a_token_leaves_out_no_volumes_because_their_group_is_away(tmp_path: Path) -> None:
    def reached(client: AdminClient) -> list[str]:
        client.election_s = 0
        return [one.volume for one in junction.reached(client, "top", b"", is_lenient=True)]

    async with groups(tmp_path, 2) as cluster:
        for name, group, below in (("top", 1, "data"), ("data", 2, "missing")):
            await cluster.create(name, group)
            await cluster.admin(lambda client: client.set_junction(name, b"j", below))  # noqa: B023
        assert await cluster.admin(reached) == ["data", "missing"]
        await cluster.stop(2)
        with pytest.raises(ClientError, match="cannot list the junctions of volume data"):
            await cluster.admin(reached)
