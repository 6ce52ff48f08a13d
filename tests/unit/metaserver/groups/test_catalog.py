"""The catalog and referrals, on real servers."""

from __future__ import annotations

import errno
import shutil
from collections import Counter
from pathlib import Path

import grpc
import pytest

from keelfs.base.errors import ClientError, FsError
from keelfs.base.exit_codes import ExitCode
from keelfs.core import keys
from keelfs.core.access import grant as grants
from keelfs.core.access import grant_table, revoked_tokens
from keelfs.core.access.grant import Grant, Role
from keelfs.core.cluster import catalog
from keelfs.core.cluster.catalog import Place, PlaceAction
from keelfs.core.entry import SetPlace
from keelfs.core.ops.repair import digest
from keelfs.metaserver.access import tokens
from keelfs.metaserver.config import ServerError
from keelfs.metaserver.groups import catalog as leaders_catalog
from keelfs.metaserver.groups import original
from keelfs.metaserver.mirror.other_cluster import CallFailed
from keelfs.protocol.client_stream import Disconnected
from keelfs.protos import admin_pb2, changelog_pb2, raft_pb2
from tests.kit.servers.disk_images import clone_disk
from tests.kit.servers.granted import secured
from tests.kit.servers.raft_groups import Groups, groups, mkdir
from tests.kit.waiting import until
from tests.unit.metaserver.access.token_site import LIMIT, signed_token


async def grant(cluster: Groups, new_grant: Grant, *, at: int = 1) -> admin_pb2.AddGrantReply:
    return await cluster.admin(lambda client: client.add_grant(grants.encode(new_grant)), at=at)


async def revoke(cluster: Groups, name: str) -> None:
    await cluster.admin(lambda client: client.revoke_grant(admin_pb2.RevokeGrantRequest(name=name, force=True)))


async def test_a_cluster_with_one_group_has_no_catalog(tmp_path: Path) -> None:
    async with groups(tmp_path, 1) as cluster:
        assert (await cluster.create("a", 1)).group == 0
        assert await cluster.admin(lambda client: (client.groups(), client.each_group() == {1: client})) == ([], True)
        with pytest.raises(ClientError, match="one Raft group"):
            await cluster.create("b", 2)
        state_keys = [key for key, _ in cluster.sites[1].server.store.full_scan()]
        assert not [key for key in state_keys if key[:1] in (keys.RAFT_GROUP, keys.PLACE) or key == keys.OWN_GROUP]


@pytest.mark.full
async def test_volumes_spread_over_the_groups_and_any_address_reaches_them(tmp_path: Path) -> None:
    """Invariants G1 and G2."""
    async with groups(tmp_path, 3) as cluster:
        volumes = [await cluster.create(f"v{n}", at=n % 3 + 1) for n in range(6)]
        assert Counter([volume.group for volume in volumes]) == {1: 2, 2: 2, 3: 2}
        listing = await cluster.admin(lambda client: client.volumes(), at=2)
        assert [(volume.name, volume.group) for volume in listing] == [(volume.name, volume.group) for volume in volumes]
        inodes, sessions = [volume.root for volume in volumes], []
        for index, volume in enumerate(volumes):
            async with cluster.mounted(volume.name, at=(index + 1) % 3 + 1) as meta:
                inodes.append(await mkdir(meta, b"d"))
                sessions.append(meta.session_id)
        assert (len(set(inodes)), len(set(sessions)), len({volume.id for volume in volumes})) == (12, 6, 6)
        far_volume = next(volume.name for volume in volumes if volume.group == 3)
        assert (await cluster.admin(lambda client: client.inode_info(far_volume, path=b"d"), at=2)).attr
        assert await cluster.admin(lambda client: list(client.quotas(far_volume))) == []
        watch_request = changelog_pb2.WatchRequest(volume=far_volume, once=True)
        assert await cluster.admin(lambda client: list(client.watch(watch_request)))
        for group in (0, 1, 2, 3):
            with pytest.raises(ClientError) as refused:
                await cluster.create(far_volume, group)
            assert refused.value.errno == errno.EEXIST
        with pytest.raises(ClientError) as refused:
            async with cluster.mounted("none", at=2):
                pass
        assert refused.value.exit_code == ExitCode.NO_VOLUME


@pytest.mark.full
async def test_a_destroyed_volume_frees_its_name_and_a_drained_group_gets_no_volumes(tmp_path: Path) -> None:
    async with groups(tmp_path, 2) as cluster:
        await cluster.create("a", 2)
        await cluster.admin(lambda client: client.destroy_volume("a", force=True))
        assert (await cluster.create("a", 1)).group == 1
        await cluster.admin(lambda client: client.set_group(2, draining=True))
        assert (await cluster.create("b")).group == 1
        for group, message in ((2, "is drained"), (3, "does not exist")):
            with pytest.raises(ClientError, match=message):
                await cluster.create("c", group)


@pytest.mark.full
async def test_an_abandoned_volume_name_reservation_is_released(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with groups(tmp_path, 2) as cluster:
        kept_place = Place(2, 0, (await cluster.create("kept", 2)).created_ns)
        await cluster.stop(2)
        # If set earlier, a survey could release "kept" before it is created.
        monkeypatch.setattr(leaders_catalog, "SURVEY_S", 0.05)
        await cluster.start(2)
        await cluster.sites[1].apply(SetPlace("abandoned", 2, 0, PlaceAction.REGISTER))
        await until(lambda: list(catalog.places(cluster.sites[1].server.store)) == [("kept", kept_place)])


@pytest.mark.full
async def test_a_new_leader_of_the_first_raft_group_counts_the_groups_inodes_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leaders_catalog, "SURVEY_S", 1000)
    async with groups(tmp_path, 2) as cluster:
        await cluster.create("a", 1)
        async with cluster.mounted("a", at=1) as meta:
            await mkdir(meta, b"d")
        await cluster.stop(1)
        await cluster.start(1)
        server = cluster.sites[1].server
        await until(lambda: server.leader_state is not None and server.leader_state.catalog.load.inodes)


@pytest.mark.full
async def test_a_retried_name_release_leaves_no_stale_catalog_entry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a stale entry, group 2 could create a volume whose name is free in the first group (invariant G2)."""
    async with groups(tmp_path, 2) as cluster:
        server = cluster.sites[2].server
        assert server.leader_state is not None
        copy = server.leader_state.catalog
        call = copy.calls.call

        async def twice(group: int, method: str, request: object, timeout_s: float) -> object:
            if method == "SetPlace":
                await call(group, method, request, timeout_s)
                await cluster.create("later", 2)  # waits for a poll, which delivers the release
            return await call(group, method, request, timeout_s)

        await cluster.sites[1].apply(SetPlace("abandoned", 2, 0, PlaceAction.REGISTER))
        await until(lambda: catalog.place(server.store, "abandoned"))
        monkeypatch.setattr(copy.calls, "call", twice)
        await copy.settle("abandoned")
        assert not catalog.may_create(server.store, "abandoned")


@pytest.mark.full
@pytest.mark.parametrize("arrives", [True, False])
async def test_a_catalog_copy_stays_correct_when_releasing_a_volume_name_times_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, arrives: bool
) -> None:
    async with groups(tmp_path, 2) as cluster:
        server = cluster.sites[2].server
        assert server.leader_state is not None
        copy = server.leader_state.catalog
        call = copy.calls.call

        async def timing_out(group: int, method: str, request: object, timeout_s: float) -> object:
            if method != "SetPlace":
                return await call(group, method, request, timeout_s)
            if arrives:
                await call(group, method, request, timeout_s)
                await cluster.create("later", 2)  # waits for a poll, which delivers the release
            raise CallFailed(grpc.aio.AioRpcError(grpc.StatusCode.DEADLINE_EXCEEDED, grpc.aio.Metadata(), grpc.aio.Metadata()))

        await cluster.sites[1].apply(SetPlace("abandoned", 2, 0, PlaceAction.REGISTER))
        await until(lambda: catalog.place(server.store, "abandoned"))
        monkeypatch.setattr(copy.calls, "call", timing_out)
        await copy.settle("abandoned")
        for name in ("one", "two"):  # each waits for a poll
            await cluster.create(name, 2)
        assert catalog.may_create(server.store, "abandoned") != arrives


@pytest.mark.full
async def test_the_other_groups_work_while_the_first_is_down(tmp_path: Path) -> None:
    async with groups(tmp_path, 3) as cluster:
        await cluster.create("a", 2)
        await cluster.create("b", 3)
        await grant(cluster, Grant("ann", Role.MOUNT, volume="b"))
        async with cluster.mounted("a") as meta:
            await cluster.stop(1)
            await cluster.stop(2)
            await cluster.start(2)
            await mkdir(meta, b"d")
        async with cluster.mounted("b", at=2, name="ann") as meta:
            await mkdir(meta, b"d")
        await cluster.start(1)
        assert (await cluster.create("c", 3)).group == 3


@pytest.mark.full
async def test_a_revocation_returns_when_every_group_has_it(tmp_path: Path) -> None:
    """Invariant G3."""
    async with groups(tmp_path, 2) as cluster:
        await cluster.create("a", 2)
        assert not (await grant(cluster, Grant("ann", Role.MOUNT, volume="a"), at=2)).warnings
        async with cluster.mounted("a", name="ann") as meta:
            await mkdir(meta, b"before")
            await revoke(cluster, "ann")
            assert not grant_table.of_name(cluster.sites[2].server.store, "ann")
            with pytest.raises(FsError):
                await mkdir(meta, b"after")


@pytest.mark.full
async def test_a_repair_of_the_catalog_reaches_every_group(tmp_path: Path) -> None:
    async with groups(tmp_path, 2) as cluster:
        await grant(cluster, Grant("ann", Role.MOUNT, volume="a"))
        key, copy = keys.grants("ann"), cluster.sites[2].server.store
        change = raft_pb2.KeyChange(key=key, expected=digest(copy.get(key)), remove=True)
        await cluster.admin(lambda client: client.repair(raft_pb2.Repair(changes=[change])))
        await until(lambda: copy.get(key) is None)


@pytest.mark.full
async def test_a_group_that_misses_a_revocation_is_reported_and_catches_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with groups(tmp_path, 2) as cluster:
        await grant(cluster, Grant("ann", Role.OPERATOR))
        await cluster.stop(2)
        monkeypatch.setattr(original, "CONFIRM_S", 0.05)
        for _ in ("the call", "its repetition"):
            with pytest.raises(ClientError, match="is saved, but these Raft groups have not confirmed it: 2"):
                await revoke(cluster, "ann")
        assert "have not confirmed" in (await grant(cluster, Grant("bob", Role.OPERATOR))).warnings[0]
        store = (await cluster.start(2)).server.store
        await until(lambda: list(grant_table.all_grants(store)) == [grant_table.FIRST_ADMIN, Grant("bob", Role.OPERATOR)])


@pytest.mark.full
async def test_a_client_without_a_grant_gets_no_referral(tmp_path: Path) -> None:
    async with groups(tmp_path, 2) as cluster:
        await cluster.create("secret", 2)
        await grant(cluster, Grant("eve", Role.MOUNT, volume="other"))
        for volume in ("secret", "missing"):
            with pytest.raises(Disconnected) as disconnect:
                await cluster.sites[1].client("eve").peer(volume=volume)
            assert disconnect.value.end is not None
            assert (disconnect.value.end.reason, list(disconnect.value.end.referral)) == ("denied", [])
        await cluster.stop(2)  # a referral would now end in another error
        with pytest.raises(ClientError) as refused:
            await cluster.admin(lambda client: client.inode_info("secret"), name="eve")
        assert refused.value.errno == errno.EACCES


async def test_a_new_group_denies_all_clients_until_it_has_copied_the_grants(tmp_path: Path) -> None:
    """Otherwise `admin` would be an administrator there, although its grant was revoked."""
    async with groups(tmp_path, 1, spare=1) as cluster:
        await grant(cluster, Grant("root", Role.ADMIN))
        await revoke(cluster, "admin")
        store = (await cluster.start(2)).server.store  # the catalog does not list it yet
        with pytest.raises(ClientError, match="no grant"):
            await cluster.admin(lambda client: client.status(), at=2)
        await cluster.admin(lambda client: client.set_group(), name="root")
        await until(lambda: catalog.exists(store))
        assert list(grant_table.all_grants(store)) == [Grant("root", Role.ADMIN)]


@pytest.mark.full
async def test_a_first_group_restored_from_an_old_disk_relearns_volume_locations(tmp_path: Path) -> None:
    async with groups(tmp_path, 2) as cluster:
        await cluster.stop(1)
        clone_disk(cluster.data(1), tmp_path / "old")
        await cluster.start(1)
        volume = await cluster.create("a", 2)
        await cluster.stop(1)
        shutil.rmtree(cluster.data(1))
        (tmp_path / "old").rename(cluster.data(1))
        store = (await cluster.start(1)).server.store
        await until(lambda: catalog.place(store, "a") == Place(2, 0, volume.created_ns))


@pytest.mark.full
async def test_a_data_directory_refuses_to_start_as_another_raft_group(tmp_path: Path) -> None:
    async with groups(tmp_path, 2):
        pass
    with pytest.raises(ServerError, match="holds Raft group 2, not 1"):
        async with secured(tmp_path / "2"):
            pass


async def test_a_token_revocation_reaches_even_a_group_that_was_down(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with groups(tmp_path, 2) as cluster:
        await cluster.create("a", 2)
        limit, site = LIMIT | {"name": "admin", "volume": "a", "path": ""}, cluster.sites[2]
        first, second = (signed_token(site.certs, "admin", limit=limit, jti=token_id) for token_id in "ab")
        peer = await site.admin.stranger().attach("a", token=first)
        await cluster.admin(lambda client: client.revoke_token(first), at=2)
        assert (await peer.ending())[1] == "denied"
        await cluster.stop(2)
        monkeypatch.setattr(original, "CONFIRM_S", 0.05)
        with pytest.raises(ClientError, match="have not confirmed"):
            await cluster.admin(lambda client: client.revoke_token(second))
        store = (await cluster.start(2)).server.store
        await until(lambda: all(revoked_tokens.contains(store, tokens.parse(token).id) for token in (first, second)))
