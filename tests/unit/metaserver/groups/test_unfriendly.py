"""Raft groups with damaged keys, lagging mirrors, and nodes with outdated information."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import ANY, Mock

import pytest

from keelfs.admin.node.groups import drain, record
from keelfs.base.errors import ClientError
from keelfs.core import invariants, keys
from keelfs.core.access import grant_table
from keelfs.core.access.grant import Grant, Role
from keelfs.core.cluster import catalog, moves
from keelfs.core.cluster.catalog import Group, Place
from keelfs.core.cluster.moves import Phase
from keelfs.core.cluster.positions import Holdings
from keelfs.core.entry import KeyChange, Repair
from keelfs.core.ops.repair import digest
from keelfs.metaserver.groups import addresses, referrals
from keelfs.protos import admin_pb2
from keelfs.rpc import admin_client
from keelfs.rpc.admin_client import AdminClient
from tests.kit.servers.granted import Site
from tests.kit.servers.raft_groups import groups
from tests.kit.waiting import until


async def damage(site: Site, key: bytes) -> None:
    await site.apply(Repair((KeyChange(key, digest(site.server.store.get(key)), b"?"),)))


async def test_damaged_catalog_keys_block_neither_revocations_nor_other_volumes(tmp_path: Path) -> None:
    async with groups(tmp_path, 2) as cluster:
        first = cluster.sites[1]
        await cluster.create("hurt", 2)
        for name in ("ann", "bob"):
            await first.grant(name, Role.OPERATOR)
        await until(lambda: grant_table.of_name(cluster.sites[2].server.store, "bob") == (Grant("bob", Role.OPERATOR),))
        await damage(cluster.sites[2], keys.place("hurt"))
        await cluster.stop(2)  # so that it asks for the whole catalog
        await damage(first, keys.place("hurt"))
        await damage(first, keys.grants("bob"))
        await first.revoke("ann")
        store = (await cluster.start(2)).server.store
        await until(lambda: list(grant_table.all_grants(store)) == [grant_table.FIRST_ADMIN])
        assert (volume := await cluster.create("sound", 2)).group == 2  # this needs a confirmation from group 2
        assert list(catalog.places(store)) == [("sound", Place(2, 0, volume.created_ns))]


@pytest.mark.full
async def test_a_move_keeps_the_source_copy_until_the_mirrors_of_the_target_have_the_volume(tmp_path: Path) -> None:
    """Otherwise a mirror that is ahead on the source group would have the volume in no group, and a promotion would lose it."""
    async with groups(tmp_path, 2) as cluster:
        volume = (await cluster.create("a", 1)).id
        source, target = (site.server for site in cluster.sites.values())
        assert source.leader_state is not None
        assert target.leader_state is not None
        departures, mirrors = source.leader_state.moving.departures, target.leader_state.followed_by
        old_position, holdings = (
            (target.store.index_applied, target.leader_state.writes.now_ns),
            Holdings(own_store=True, covers=("*",)),
        )
        await mirrors.report("mirror", "far:1", *old_position, held=holdings)
        await cluster.admin(lambda client: client.move_volume("a", 2))
        await until(lambda: volume not in departures or "mirror of the target" in departures[volume].trouble)
        assert moves.find(source.store, volume).phase is Phase.HANDED_OVER
        async with cluster.mounted("a"):
            pass
        await mirrors.report("mirror", "far:1", *old_position, held=holdings)
        assert [dict(mirror.lacks) for mirror in mirrors.statuses()] == [{"a": "has not copied this volume yet"}]
        since = moves.find(target.store, volume).since
        await mirrors.report("mirror", "far:1", since, target.leader_state.writes.now_ns, held=holdings)
        assert not any(mirror.lacks for mirror in mirrors.statuses())
        await until(lambda: moves.find(source.store, volume).phase is Phase.GONE)


async def test_a_node_that_knows_no_members_yet_gives_no_referrals(tmp_path: Path) -> None:
    async with groups(tmp_path, 2) as cluster:
        joining = replace(cluster.sites[2].server.resources, members=lambda: ())
        assert addresses.of_group(joining, 1) == (1, (), ())
        assert not referrals.other_home(joining, "elsewhere")


@pytest.mark.parametrize("first_answer_s", [0, 3600])
def test_a_command_tries_other_nodes_after_a_stale_referral(monkeypatch: pytest.MonkeyPatch, first_answer_s: int) -> None:
    """The first node of group 2 has not heard of the volume, and sends the command back. A slow first answer, as during an
    election, must not use up the time for trying the other nodes."""
    clock = Mock(**{"monotonic.return_value": 0})

    def call_node(client: AdminClient, node: str, *arguments: Any, **options: bool) -> admin_pb2.Volume:
        clock.monotonic.return_value = first_answer_s
        if node == "current:4":
            return admin_pb2.Volume(name="new")
        group, nodes = (1, ("behind:1",)) if node == "behind:4" else (2, ("behind:4", "current:4"))
        raise admin_client._Referred(group, nodes)

    monkeypatch.setattr(AdminClient, "_call_once", call_node)
    monkeypatch.setattr(admin_client, "time", clock)
    with closing(AdminClient("behind:1", insecure=True)) as client:
        assert client.volume("new").name == "new"


@pytest.mark.parametrize("number", [2, pytest.param(1, marks=pytest.mark.full)])
async def test_a_damaged_group_record_blocks_no_revocation_and_can_be_replaced(tmp_path: Path, number: int) -> None:
    async with groups(tmp_path, 2) as cluster:
        first, copy = cluster.sites[1], cluster.sites[2].server.store
        await first.grant("ann", Role.OPERATOR)
        await damage(first, keys.raft_group(number))
        await cluster.admin(lambda client: client.revoke_grant(admin_pb2.RevokeGrantRequest(name="ann", force=True)))
        assert not grant_table.of_name(copy, "ann")
        # The damaged record is not overwritten.
        assert [group.number for group in catalog.sound_groups(first.server.store)] == [3 - number]
        assert f"keelfs cluster group set {number}" in str(invariants.check(first.server.store))
        with pytest.raises(ClientError, match="is damaged"):  # a drain would write the record back with all nodes
            await cluster.admin(lambda client: drain(client, number, print))
        await cluster.admin(lambda client: client.set_group(number, draining=record(client, number).draining))
        assert catalog.sound_groups(first.server.store) == [Group(1), Group(2, founder=ANY if number == 1 else "")]
