"""The stateless sessions of Meta calls respect leases as mounts do, and hold nothing that others must wait for."""

from __future__ import annotations

import asyncio
import errno
from pathlib import Path

import pytest

from keelfs.core import reads
from keelfs.core.entry import INODE_IDS
from keelfs.metaserver.lease import table
from keelfs.metaserver.meta_api import sessions
from keelfs.protocol.client_stream import Disconnected
from keelfs.protos import admin_pb2, recalls
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.granted import Site
from tests.kit.servers.meta_calls import MetaCalls, meta_calls, refused
from tests.kit.servers.stream_peer import serving
from tests.kit.waiting import until
from tests.unit.metaserver.leased_scene import scene


@pytest.fixture(autouse=True)
def _long_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table, "LEASE_S", 3600)  # these mounts send no heartbeats


async def test_meta_calls_share_one_session_without_watches_or_open_files(tmp_path: Path) -> None:
    async with serving(tmp_path, in_flight_max=2) as server, meta_calls(server) as meta:
        await asyncio.gather(*[meta.Create(f"f{number}") for number in range(20)])
        await meta.ReadDir("/", with_attributes=True)
        await meta.SetAttr("f0", mode="600")
        tables = server.server.leader_state.tables
        [session] = tables.sessions
        assert (tables.interest.watches, len(tables.open_files)) == (0, 0)
        assert reads.results_kept(server.server.store, session.id) == 1


async def test_an_idle_stateless_session_is_closed(site: Site, meta: MetaCalls, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "IDLE_S", 0.25)
    for name in "ab":
        await meta.Create(name)
        await until(lambda: not any(reads.sessions(site.server.store)))


async def test_a_new_leader_does_not_wait_for_stateless_sessions(site: Site, meta: MetaCalls) -> None:
    await meta.Create("f")
    site.admin.fail_over()
    leader = site.server.leader_state
    [session] = leader.sessions
    assert not leader.leases.grace(session.volume)
    assert leader.background.orphans.may_remove(session.volume)
    with pytest.raises(Disconnected, match="not open"):
        await site.admin.peer(session=session.id, secret=session.secret)
    await leader.sessions.sweep()
    await until(lambda: not any(reads.sessions(site.server.store)))


async def test_a_stateless_session_is_forbidden_to_cache(site: Site) -> None:
    for field in ({"acknowledges": True}, {"leases": True}, {"delegation": {}}):
        with pytest.raises(Disconnected, match="no caches"):
            await site.admin.peer(stateless=True, relayed=True, **field)


async def test_a_client_cannot_open_a_stateless_session_to_forge_tickets(site: Site) -> None:
    await site.grant("team")
    for relayed, message in ((False, "stateless"), (True, "role mirror")):
        with pytest.raises(Disconnected, match=message):
            await site.client("team").peer(stateless=True, relayed=relayed)


async def test_an_idle_stateless_session_is_evicted_at_the_session_limit(tmp_path: Path) -> None:
    async with serving(tmp_path, sessions_max=1) as server, meta_calls(server) as meta:
        await server.make_volume("other")
        await meta.GetAttr("/")
        await meta.GetAttr("/", volume="other")
        await server.peer()


async def test_a_stateless_session_does_not_prevent_mounting_or_destroying_the_volume(site: Site) -> None:
    await site.grant("team", sessions=1)
    async with meta_calls(site.client("team")) as team:
        await team.names()
        mount = await site.client("team").peer()
        await refused(team.names(), errno.ENOBUFS, "too-many-sessions")
        await mount.send(pb.ClientFrame(detach=True))
        await mount.ending()
        await team.names()
        async with site.admin.admin_stub() as stub:
            await stub.DestroyVolume(admin_pb2.DestroyVolumeRequest(name="vol"))
        await refused(team.names(), errno.ENOENT, "no-volume")


@pytest.mark.parametrize("by_inode", [False, True])
async def test_a_meta_call_finds_a_file_that_is_still_in_a_leaseholders_journal(tmp_path: Path, by_inode: bool) -> None:
    async with scene(tmp_path) as leased, meta_calls(leased.harness) as meta:
        holder = leased.holder
        ino = (await holder.change(allocate_ids=pb.AllocateIds(kind=INODE_IDS, count=1))).first_id
        holder.frozen = True
        call = meta.GetAttr(inode=ino) if by_inode else meta.GetAttr("leased/unsent")
        await holder.until(lambda: holder.recalled)
        await holder.change(at_ns=1, mknod=pb.MkNod(parent=leased.leased, name=b"unsent", mode=0o100644, ino=ino))
        holder.thaw()
        await holder.send(recalls.reply(holder.recalled))
        assert (await call).attributes.inode == ino


async def test_a_cancelled_call_does_not_disturb_the_next(tmp_path: Path) -> None:
    async with scene(tmp_path) as leased, meta_calls(leased.harness) as meta:
        leased.holder.frozen = True
        cancelled = meta.Create("leased/f")
        await leased.holder.until(lambda: leased.holder.recalled)
        cancelled.cancel()
        await meta.Lookup("other")
        leased.holder.thaw()
        await meta.Create("leased/g")


async def test_a_listing_has_the_attributes_of_leased_directories(tmp_path: Path) -> None:
    async with scene(tmp_path) as leased, meta_calls(leased.harness) as meta:
        entries = (await meta.ReadDir("/", with_attributes=True)).entries
        assert leased.leased in [entry.attributes.inode for entry in entries]
        assert leased.holder.recalled == [leased.leased]
