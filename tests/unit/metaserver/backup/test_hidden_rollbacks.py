"""Rollbacks whose traces are gone by the time that a writer reconnects (invariant H2).

The writer has only read the lost data. Before it returns, others change the file and the servers restart. 0.4.0 let it write
on, which left zeros in the file.
"""

from __future__ import annotations

import asyncio
import enum
import errno
import os
import shutil
from contextlib import AsyncExitStack
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from keelfs.api.client import Client
from keelfs.api.file_handle import FileHandle
from keelfs.api.options import config_of
from keelfs.core.cluster import history
from keelfs.core.entry import SetVolume
from keelfs.metaserver.changelog.block import Damaged
from keelfs.metaserver.changelog.log import Changelog
from keelfs.metaserver.changelog.segments import Trimmed
from keelfs.metaserver.changelog.witnesses import Witnesses, predates_absence
from keelfs.metaserver.leader import leader_state
from keelfs.protos import admin_pb2
from keelfs.protos import meta_pb2 as pb
from keelfs.raft.log.disk import RealDisk
from keelfs.raft.log.identity import load_identity
from keelfs.raft.offline.founding import join_cluster
from keelfs.tls.contexts import TlsFiles
from tests.kit.client.kernel_calls import refusal
from tests.kit.servers.disk_images import clone_disk
from tests.kit.servers.mirrored import create_mirror_data, promote
from tests.kit.servers.stream_peer import Harness, ino_of, serving
from tests.kit.waiting import let_pass_async, until
from tests.unit.fuseclient.takeover.killed_worker import worker
from tests.unit.metaserver.api_files import ROOT, connect, delay_return, open_file, store
from tests.unit.metaserver.archived import Bucket
from tests.unit.metaserver.raft_nodes import Node, add_voter, grown_cluster


class Hidden(enum.Enum):
    BY_A_FURTHER_RESTART = enum.auto()
    BY_THE_END_OF_THE_SESSION = enum.auto()
    AFTER_A_FORCED_PROMOTION = enum.auto()


pytestmark = pytest.mark.usefixtures("short_grace")
each_way = pytest.mark.parametrize("hidden", Hidden, ids=lambda hidden: hidden.name.lower())


async def fork(site: Harness, data: Path, target: Path, hidden: Hidden) -> None:
    if hidden is Hidden.AFTER_A_FORCED_PROMOTION:
        create_mirror_data(site, target)
        return
    async with site.server.resources.pressure.paused():
        clone_disk(data, target)


async def take_another_course(site: Harness, hidden: Hidden, session_id: int) -> None:
    if hidden is Hidden.AFTER_A_FORCED_PROMOTION:
        await promote(site, force=True)
    if hidden is Hidden.BY_THE_END_OF_THE_SESSION:
        sessions = site.server.leader_state.sessions
        session = sessions.get(session_id)
        session.fenced = True
        await sessions.close(session, expired=True)


async def overwrite(client: Client) -> None:
    file = await open_file(client, b"file")
    for _ in range(20):  # more entries than were lost
        await store(file, 0, b"n")


async def read_for_writing(client: Client, ino: int) -> FileHandle:
    file = FileHandle(client.files, ino, (await client.files.io.open(ino, os.O_RDWR, ROOT)).fh)
    assert await file.read(0, 99) == b"lost"
    return file


@pytest.mark.sampled(3)
@each_way
async def test_a_writer_learns_of_the_loss(tmp_path: Path, bucket: Bucket, hidden: Hidden) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    async with AsyncExitStack() as servers, AsyncExitStack() as clients:
        async with bucket.served(old) as site:
            ino = ino_of(await (await site.peer()).create(b"file"))
            client = await connect(site, clients)
            await fork(site, old, new, hidden)
            async with AsyncExitStack() as writers:
                await store(await open_file(await connect(site, writers), b"file"), 0, b"lost")
            file = await read_for_writing(client, ino)
            may_return, session_id = delay_return(client), client.meta.session_id
        await until(lambda: not client.meta.connected)
        async with bucket.served(new) as other_site, AsyncExitStack() as others:
            await take_another_course(other_site, hidden, session_id)
            for record in bucket.path.rglob("owner") if hidden is Hidden.AFTER_A_FORCED_PROMOTION else ():
                record.unlink()  # `keelfs mirror promote` would rewrite it
            await overwrite(await connect(other_site, others))
        await servers.enter_async_context(bucket.served(new, listen=site.listen))
        may_return.set()
        await until(lambda: client.meta.connected)
        assert await refusal(store(file, 4, b"more")) == errno.EIO
        await store(await open_file(client, b"file"), 1, b"ew")
        assert await file.read(0, 99) == b"new"


async def expire(site: Harness, client: Client) -> None:
    sessions = site.server.leader_state.sessions
    session = sessions.get(client.meta.session_id)
    if session.stream is not None:
        session.stream.lease_ends_s = 0.0
    await sessions.close(session, expired=True)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("expires", [True, False])
@pytest.mark.parametrize("failure", [Trimmed(0, 1), Damaged("a block")], ids=["trimmed", "damaged"])
@pytest.mark.parametrize(("absent_s", "is_fenced"), [(0, False), (3600, True)])
async def test_a_position_that_the_changelog_lacks_must_be_older_than_the_absence(
    tmp_path: Path,
    bucket: Bucket,
    monkeypatch: pytest.MonkeyPatch,
    expires: bool,
    failure: Exception,
    absent_s: int,
    is_fenced: bool,
) -> None:
    """Nothing distinguishes a younger one from a return to a snapshot of the servers' memory."""
    async with bucket.served(tmp_path / "data") as site, AsyncExitStack() as clients:
        client = await connect(site, clients)
        await store(file := await open_file(client, b"file"), 0, b"seen")
        may_return = delay_return(client)
        client.meta.connector.reconnect("the network fails")
        await until(lambda: not client.meta.connected)
        await (expire(site, client) if expires else site.server.leader_state.writes.call(SetVolume(1, "{}")))
        monkeypatch.setattr(client.meta.receiver, "absent_s", lambda: absent_s)
        monkeypatch.setattr(Changelog, "read", AsyncMock(side_effect=failure))
        may_return.set()
        await until(lambda: client.meta.connected)
        if is_fenced:
            assert await refusal(store(file, 4, b"more")) == errno.EIO
        else:
            await store(file, 4, b"more")


def test_the_absence_is_measured_by_a_clock_that_may_be_slow() -> None:
    shown = history.encode(history.Position(1, 1)) + (10**9).to_bytes(8)
    assert [predates_absence(shown, 100_000, now_s * 10**9) for now_s in (101, 110, 112)] == [False, False, True]


@pytest.mark.parametrize("lead", [None, 0, 3], ids=["behind", "level", "ahead"])
async def test_a_writer_learns_of_the_loss_from_a_server_that_keeps_its_epoch(
    tmp_path: Path, bucket: Bucket, monkeypatch: pytest.MonkeyPatch, lead: int | None
) -> None:
    """That is a return to a snapshot of the machine's memory. Its count is `lead` above the writer's when that returns."""
    monkeypatch.setattr(leader_state, "new_epoch", lambda: 1)
    old, new = tmp_path / "old", tmp_path / "new"
    async with AsyncExitStack() as servers, AsyncExitStack() as clients:
        async with bucket.served(old) as site:
            ino = ino_of(await (await site.peer()).create(b"file"))
            client = await connect(site, clients)
            await fork(site, old, new, Hidden.BY_A_FURTHER_RESTART)
            async with AsyncExitStack() as writers:
                await overwrite(writer := await connect(site, writers))
                await store(await open_file(writer, b"file"), 0, b"lost")
            file = await read_for_writing(client, ino)
            may_return = delay_return(client)
        await until(lambda: not client.meta.connected)
        site = await servers.enter_async_context(bucket.served(new, listen=site.listen))
        seen = history.decode(client.meta.session.position)
        while lead is not None and history.position(site.server.store, 1).count < seen.count + lead:
            await site.server.leader_state.writes.call(SetVolume(1, "{}"))
        may_return.set()
        await until(lambda: client.meta.connected)
        assert await refusal(store(file, 4, b"more")) == errno.EIO


@pytest.mark.parametrize("lead", [None, 0, 3], ids=["no rollback", "level", "ahead"])
async def test_a_changelog_that_starts_again_neither_hides_nor_feigns_a_loss(
    tmp_path: Path, bucket: Bucket, monkeypatch: pytest.MonkeyPatch, lead: int | None
) -> None:
    """The server may return to a snapshot of its memory. Then a new leader without a changelog logs an entry."""
    monkeypatch.setattr(leader_state, "new_epoch", lambda: 1)
    old, new = tmp_path / "old", tmp_path / "new"
    async with AsyncExitStack() as servers, AsyncExitStack() as clients:
        async with bucket.served(old) as site:
            client = await connect(site, clients)
            await fork(site, old, new, Hidden.BY_A_FURTHER_RESTART)
            await store(file := await open_file(client, b"file"), 0, b"seen")
            may_return = delay_return(client)
        await until(lambda: not client.meta.connected)
        if lead is not None:
            seen = history.decode(client.meta.session.position)
            async with bucket.served(new) as other_site:
                while history.position(other_site.server.store, 1).count < seen.count + lead:
                    await other_site.server.leader_state.writes.call(SetVolume(1, "{}"))
        shutil.rmtree((data := old if lead is None else new) / "changelog")
        monkeypatch.setattr(leader_state, "new_epoch", lambda: 2)
        site = await servers.enter_async_context(bucket.served(data, listen=site.listen))
        await site.server.leader_state.writes.call(SetVolume(1, "{}"))
        may_return.set()
        await until(lambda: client.meta.connected)
        if lead is None:
            await store(file, 4, b"more")
        else:
            assert await refusal(store(file, 4, b"more")) == errno.EIO


async def connect_at(node: Node, stack: AsyncExitStack) -> Client:
    files = TlsFiles.of(node.data.with_name("certs"), "admin")
    options = {"tls_ca": files.ca, "tls_cert": files.cert, "tls_key": files.key, "cache_size": 0, "prefer_node": node.listen}
    config = await asyncio.to_thread(config_of, f"keel://{node.listen}/data", options)
    stack.push_async_callback((client := await Client.start(config)).close)
    return client


async def start_all(nodes: list[Node]) -> Node:
    """Start the nodes, and return their leader."""
    for node in nodes:
        await node.start()
    return await until(lambda: next((node for node in nodes if node.leads), None), "a leader")


async def stop_all(nodes: list[Node]) -> None:
    for node in nodes:
        await node.stop()


@pytest.mark.full
@each_way
async def test_a_writer_at_a_proxy_learns_of_the_loss(tmp_path: Path, hidden: Hidden) -> None:
    async with grown_cluster(tmp_path) as nodes, AsyncExitStack() as clients:
        leader, proxy, _ = nodes
        (tmp_path / "objects").mkdir()
        await leader.harness.make_volume("data", store=(tmp_path / "objects").as_uri())
        async with AsyncExitStack() as writers:
            writer = await connect_at(leader, writers)
            lost = await open_file(writer, b"file")
            await until(lambda: proxy.server.store.index_applied == leader.server.store.index_applied, "the proxy's state")
            client = await connect_at(proxy, clients)
            forked = [proxy] if hidden is Hidden.AFTER_A_FORCED_PROMOTION else nodes
            for node in forked:
                source = leader if hidden is Hidden.AFTER_A_FORCED_PROMOTION else node
                await fork(source.harness, node.data, node.data.with_suffix(".fork"), hidden)
            await store(lost, 0, b"lost")
        await until(lambda: client.meta.dialer.is_proxied, "the move to the proxy")
        file = await read_for_writing(client, lost.ino)
        may_return, session_id = delay_return(client), client.meta.session_id
        await stop_all(nodes)
        for node in forked:
            shutil.rmtree(node.data)
            node.data.with_suffix(".fork").rename(node.data)
        if hidden is Hidden.AFTER_A_FORCED_PROMOTION:
            proxy.peer = None  # the mirror is a single server, at the proxy's address
            await (leader := proxy).start()
        else:
            leader = await start_all(forked)
        await take_another_course(leader.harness, hidden, session_id)
        async with AsyncExitStack() as others:
            await overwrite(await connect_at(leader, others))
        await stop_all(forked)
        await start_all(forked)
        may_return.set()
        await until(lambda: client.meta.connected)
        assert await refusal(store(file, 4, b"more")) == errno.EIO


@pytest.mark.full
async def test_an_idle_writer_goes_on_under_a_leader_that_has_just_joined(tmp_path: Path) -> None:
    short_log = {"log_segment_bytes": 64 << 10, "log_retain_bytes": 0}  # so that the new node gets an image
    async with grown_cluster(tmp_path, names=("n1",), **short_log) as nodes, AsyncExitStack() as clients:
        [first] = nodes
        (tmp_path / "objects").mkdir()
        await first.harness.make_volume("data", store=(tmp_path / "objects").as_uri())
        idle, busy = await connect_at(first, clients), await connect_at(first, clients)
        await store(file := await open_file(idle, b"log"), 0, b"seen")
        await let_pass_async(5.0, "the writer's position becomes older than the last renewal of its lease")
        for number in range(100):
            await store(await open_file(busy, b"%d" % number), 0, bytes(4000))
        async with first.harness.admin_stub() as stub:
            await stub.Checkpoint(admin_pb2.CheckpointRequest())
        nodes.append(new := Node(tmp_path, tmp_path / "certs", "n2"))
        join_cluster(RealDisk(), str(new.data), load_identity(RealDisk(), str(first.data)).cluster_id)
        await new.start()
        await add_voter(first, new)
        assert await Witnesses(new.server.store, new.server.resources.changelog).is_lost(idle.meta.session.position, 2) is None
        async with first.harness.admin_stub() as stub:
            await stub.TransferLeadership(admin_pb2.TransferLeadershipRequest(name="n2"))
        await until(lambda: new.leads, "the new leader")
        await store(file, 4, b"more")
        assert await file.read(0, 99) == b"seenmore"


@pytest.mark.sampled(3)
@each_way
async def test_a_writer_learns_of_the_loss_after_a_takeover(tmp_path: Path, hidden: Hidden) -> None:
    old, new, writing = tmp_path / "old", tmp_path / "new", 0x202
    async with serving(old) as site, worker(tmp_path, site, continues=False) as (records, first):
        peer = await site.peer()
        ino = ino_of(await peer.create(b"file"))
        await first.attach()
        await fork(site, old, new, hidden)
        assert not (await peer.create(b"lost")).errno
        await first.meta.read(pb.Request(lookup=pb.Lookup(parent=first.meta.root, name=b"lost")))
        records.opened(ino, writing, 0)
        session_id = first.session.id
    async with serving(new, volume=False) as site:
        await take_another_course(site, hidden, session_id)
        peer = await site.peer()
        for number in range(20):
            assert not (await peer.create(b"%d" % number)).errno
    async with serving(new, volume=False) as site:
        for expected in ([True], []):  # the loss is reported once, however many workers follow
            async with worker(tmp_path, site, continues=True, is_on_trial=False) as (records, successor):
                rollbacks: list[bool] = []
                successor.meta.events.gone_back.subscribe(lambda rollbacks=rollbacks: rollbacks.append(True))
                await successor.attach()
                assert (rollbacks, writing in records.handles) == (expected, False)


async def test_witnesses_are_checked_in_the_files_and_the_memory_of_the_changelog(tmp_path: Path) -> None:
    shown = []
    for is_new in (True, False):  # the restart puts the first records into files
        async with serving(tmp_path, volume=is_new) as site:
            txn = site.server.store
            for _ in range(3):
                await site.server.leader_state.writes.call(SetVolume(1, "{}"))
                shown.append(history.witnessed(txn, 1))
            for raw in shown:
                position, witness = raw[:16], history.witness_of(raw)
                others = [position + time_ns.to_bytes(8) for time_ns in (1, witness + 1, 1 << 62)]
                verdicts = [
                    await Witnesses(txn, site.server.resources.changelog).is_lost(own, 1) for own in (raw, position, *others)
                ]
                assert verdicts == [False, False, True, True, True]
