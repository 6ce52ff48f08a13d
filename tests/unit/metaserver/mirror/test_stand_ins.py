"""A client that starts at a mirror while the source is away reads at once, and its changes wait for an owner."""

from __future__ import annotations

import asyncio
import os
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from keelfs.admin.node.free_ports import free_ports
from keelfs.api.client import Client
from keelfs.api.file_handle import FileHandle
from tests.kit.servers.mirrored import create_mirror_data, equal, promote
from tests.kit.servers.stream_peer import serving
from tests.kit.waiting import until
from tests.unit.metaserver.api_files import ROOT, connect, open_file, store

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def open_existing(client: Client, ino: int, flags: int = os.O_RDONLY) -> FileHandle:
    return FileHandle(client.files, ino, (await client.files.io.open(ino, flags, ROOT)).fh)


@pytest.mark.parametrize("is_promoted", [False, True])
async def test_the_changes_of_a_client_that_starts_during_an_outage_wait(tmp_path: Path, is_promoted: bool) -> None:
    (tmp_path / "objects").mkdir()
    async with AsyncExitStack() as source_running, AsyncExitStack() as stack, AsyncExitStack() as clients:
        source = await source_running.enter_async_context(serving(tmp_path / "home", volume=False))
        await source.make_volume(store=f"file://{tmp_path}/objects")
        old = await open_file(await connect(source, source_running), b"log")
        await store(old, 0, b"before")
        create_mirror_data(source, tmp_path / "copy")
        mirror = await stack.enter_async_context(serving(tmp_path / "copy", volume=False))
        await equal(source, mirror)
        await source_running.aclose()

        creator, writer = await connect(mirror, clients), await connect(mirror, clients)
        log = await open_existing(writer, old.ino)
        assert await log.read(0, 100) == b"before"
        creating = asyncio.ensure_future(open_file(creator, b"checkpoint", os.O_RDWR | os.O_EXCL))
        opening = asyncio.ensure_future(open_existing(writer, old.ino, os.O_RDWR))
        for task, client in ((creating, creator), (opening, writer)):
            await until(lambda: task.done() or bool(client.meta.session.postponed))  # noqa: B023
            assert not task.done()

        if is_promoted:
            await promote(mirror)
        else:
            await stack.enter_async_context(serving(tmp_path / "home", volume=False, listen=source.listen, admin=source.admin))
        await store(await creating, 0, b"weights")
        await store(await opening, 6, b", after")
        assert await log.read(0, 100) == b"before, after"


async def test_a_mirror_whose_source_address_leads_to_itself_waits_and_reports_no_loss(tmp_path):
    """On Kubernetes, the name of a Service in the source's cluster names another one in the mirror's."""
    listen, admin = (f"127.0.0.1:{port}" for port in free_ports(2, 2))
    async with serving(tmp_path / "home") as source:
        create_mirror_data(source, tmp_path / "away", address=admin)
    async with serving(tmp_path / "away", volume=False, listen=listen, admin=admin) as copy:
        follower = copy.server.leader_state.follower
        await until(lambda: "not the mirror's source" in follower.source_report.trouble)
        assert not follower.source_report.needs_copy
        assert (await copy.peer()).attached.stand_in
