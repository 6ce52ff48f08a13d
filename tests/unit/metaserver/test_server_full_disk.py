"""A server whose disk has been filled by another program, or by its own changelog."""

from __future__ import annotations

import asyncio
import os
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from keelfs.cli.commands import grant
from keelfs.client.session.tls import ClientTlsFiles
from keelfs.core import entry as ops
from keelfs.core.access import grant_table
from keelfs.metaserver.admin import evidence
from keelfs.metaserver.background import space
from keelfs.metaserver.changelog.block import START
from keelfs.metaserver.store.errors import StoreFull
from keelfs.metaserver.store.layered import LayeredStore
from keelfs.protos import meta_pb2 as pb
from keelfs.raft.errors import Refused, ReplicationError
from keelfs.rpc.admin_client import AdminClient
from tests.kit.real.small_disk import MIB, fill, free_bytes, small_disk
from tests.kit.servers.stream_peer import Harness, ino_of, serving
from tests.kit.waiting import until
from tests.unit.metaserver.admin_calls import admin_connection
from tests.unit.metaserver.raft_nodes import grown_cluster

pytestmark = pytest.mark.full


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(space, "INTERVAL_S", 0.05)


async def log_deletion(site: Harness, slices: int) -> bool:
    """Log an entry of about 8 bytes for each slice. Returns whether the log had room for it."""
    try:
        return not (await site.server.leader_state.writes.call(ops.FinishDeletes((1 << 55,) * slices))).errno
    except Refused:
        return False


async def exhaust_log(site: Harness, disk: Path) -> None:
    fill(disk, leave=0)
    for slices in (4000, 100, 0):
        while await log_deletion(site, slices):
            pass


async def grow_changelog(site: Harness, records: int) -> None:
    """Add records of 50 kB."""
    peer = await site.peer()
    for _ in range(records):
        ino_of(await peer.change(setxattr=pb.SetXattr(ino=peer.root, name=b"user.a", value=os.urandom(50_000))))
    await site.server.resources.pressure.checkpoint_now()


@pytest.mark.parametrize("kind", ["tmpfs", "ext4"])
async def test_the_log_keeps_accepting_entries_on_a_full_disk(tmp_path: Path, kind: str) -> None:
    with small_disk(tmp_path / "disk", 40, kind) as disk:
        async with serving(disk / "data", reserve_bytes=MIB) as site:
            fill(disk, leave=0)
            for _ in range(14):  # a MiB each: more than the first segment and the ballast
                assert all([await log_deletion(site, 4000) for _ in range(32)])
                site.server.resources.pressure._due.set()
                await until(lambda: site.server.store.is_clean, "a checkpoint")


def no_space(_: LayeredStore) -> None:
    raise StoreFull("no checkpoint fits, so the log is never trimmed")


@pytest.mark.parametrize(("kind", "full"), [("ext4", "n1 n2 n3"), ("tmpfs", "n2 n3")])
async def test_a_cluster_can_revoke_a_grant_when_its_logs_are_out_of_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, full: str
) -> None:
    with ExitStack() as stack:
        disks = [stack.enter_context(small_disk(tmp_path / name, 40, kind)) for name in full.split()]
        async with grown_cluster(tmp_path, reserve_bytes=MIB, changelog_bytes=0, wait_max_s=2.0) as nodes:
            await nodes[0].server.leader_state.writes.call(ops.AddGrant('{"name": "eve", "role": "admin"}'))
            monkeypatch.setattr(LayeredStore, "write_frozen", no_space)
            for disk in disks:
                fill(disk, leave=0)
            for slices in (4000, 100, 0):
                with suppress(ReplicationError, TimeoutError):  # in the end, no node can lead
                    [leader, *_] = await asyncio.wait_for(until(lambda: [node for node in nodes if node.leads]), 5)
                    while leader.leads and await asyncio.wait_for(log_deletion(leader.harness, slices), 5):
                        pass
            tls = ClientTlsFiles.from_options(*(tmp_path / "certs" / name for name in ("ca.crt", "admin.crt", "admin.key")))
            monkeypatch.setattr(grant, "cluster_client", lambda *_: closing(AdminClient(nodes[0].admin, tls=tls)))
            await asyncio.to_thread(grant.revoke, "eve", "keel://n1")
            await until(lambda: sum(not grant_table.of_name(node.server.store, "eve") for node in nodes) >= 2)


async def test_a_server_can_revoke_a_grant_and_restart_when_its_log_is_out_of_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LayeredStore, "write_frozen", no_space)
    with small_disk(tmp_path / "disk", 40) as disk:
        async with serving(disk / "data", reserve_bytes=MIB, changelog_bytes=0) as site, admin_connection(site) as admin:
            ino_of(await (await site.peer()).create(b"file"))
            await admin.ok("Admin.AddGrant", grant_json='{"name": "eve", "role": "admin"}')
            await exhaust_log(site, disk)
            await admin.ok("Admin.RevokeGrant", name="eve")
            await exhaust_log(site, disk)
        fill(disk, leave=0)
        async with serving(disk / "data", volume=False) as site:
            assert not (await (await site.peer()).unlink(b"file")).errno


async def test_the_changelog_is_trimmed_to_make_room_for_new_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with small_disk(tmp_path / "disk", 40) as disk:
        async with serving(disk / "data", reserve_bytes=4 * MIB) as site:
            peer, writes = await site.peer(), site.server.leader_state.writes
            await grow_changelog(site, 60)
            fill(disk, leave=2 * MIB)
            await until(lambda: writes.space_short)
            monkeypatch.setattr("keelfs.metaserver.changelog.log.RECENT_S", 0)
            await until(lambda: not writes.space_short)
            ino_of(await peer.create(b"file"))


async def test_a_full_disk_triggers_changelog_trimming_even_if_the_state_has_free_pages(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(space, "room_bytes", lambda _: 1000 * MIB)
    monkeypatch.setattr("keelfs.metaserver.changelog.log.RECENT_S", 0)
    with small_disk(tmp_path / "disk", 40) as disk:
        async with serving(disk / "data", reserve_bytes=4 * MIB) as site:
            await grow_changelog(site, 60)
            fill(disk, leave=MIB // 2)
            await until(lambda: free_bytes(disk) >= MIB)
            assert (await evidence.collect(site.server.resources, None, ())).changelog_cut_at


async def test_the_changelog_stays_complete_across_a_full_disk_and_a_restart(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", 40) as disk:
        async with serving(disk / "data", reserve_bytes=MIB) as site:
            await grow_changelog(site, 30)
            async with site.server.resources.pressure.paused():
                fill(disk, leave=0)
                changelog = site.server.resources.changelog
                assert changelog is not None
                changelog.shrink(0)
                (disk / "ballast").unlink()
            await grow_changelog(site, 1)
            last_index = site.server.store.index_applied
        async with serving(disk / "data", reserve_bytes=MIB, volume=False) as site:
            changelog = site.server.resources.changelog
            assert changelog is not None
            point = START
            while (piece := await changelog.read(*point)) is not None:
                point = piece.last
            assert point.index >= last_index
