"""The size of a file at a mirror, which answers reads by itself while the commit of an append is at the source."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import NamedTuple

import pytest

from keelfs.api.client import Client
from keelfs.api.file_handle import FileHandle
from keelfs.client.attr import size_of
from keelfs.metaserver.mirror.forwarded_session import ForwardedSession
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.mirrored import create_mirror_data, equal
from tests.kit.servers.stream_peer import Harness, serving
from tests.kit.waiting import until
from tests.unit.metaserver.api_files import connect, open_file, store


class Log(NamedTuple):
    """A file of 100 bytes that a client of the mirror appends to. Closing `source_running` stops the source."""

    client: Client
    file: FileHandle
    source: Harness
    mirror: Harness
    source_running: AsyncExitStack

    async def size(self) -> int:
        return size_of(await self.client.top.attributes.ask_server(self.file.ino))


@pytest.fixture
async def log(tmp_path: Path) -> AsyncIterator[Log]:
    (tmp_path / "objects").mkdir()
    async with AsyncExitStack() as source_running, AsyncExitStack() as stack:
        source = await source_running.enter_async_context(serving(tmp_path / "home", volume=False))
        await source.make_volume(store=f"file://{tmp_path}/objects")
        create_mirror_data(source, tmp_path / "copy")
        mirror = await stack.enter_async_context(serving(tmp_path / "copy", volume=False))
        await equal(source, mirror)
        await until(lambda: not mirror.server.leader_state.follower.source_report.trouble)
        client = await connect(mirror, stack)
        file = await open_file(client, b"log", os.O_RDWR | os.O_APPEND)
        await store(file, 0, b"a" * 100)
        yield Log(client, file, source, mirror, source_running)


async def test_an_append_counts_once_if_the_mirror_has_it_before_its_answer(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    late: list[tuple[ForwardedSession, pb.ServerFrame]] = []
    with monkeypatch.context() as patch:
        patch.setattr(ForwardedSession, "frame", lambda session, frame: late.append((session, frame)))
        storing = asyncio.ensure_future(store(log.file, 100, b"b" * 100))
        await until(lambda: any(response.attr for _, frame in late for response in frame.responses))
        await equal(log.source, log.mirror)
        sizes = [await log.size()]
        await log.file.write(200, b"c" * 10)
        sizes.append(await log.size())
    for session, frame in late:
        session.frame(frame)
    await storing
    assert [*sizes, await log.size()] == [200, 210, 210]


async def test_an_unanswered_append_blocks_no_read_while_the_source_is_away(
    log: Log, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    meta, lost = log.client.meta, list[bytes]()
    monkeypatch.setattr(ForwardedSession, "_send", lambda session, frame: lost.extend(frame.requests))
    storing = asyncio.ensure_future(store(log.file, 100, b"b" * 100))
    await until(lambda: any(pb.Request.FromString(raw).commit_slices.append for raw in lost))
    reconnects = meta.connector.reconnects
    await log.source_running.aclose()
    await until(lambda: meta.connector.reconnects > reconnects and meta.connected)
    listing = meta.read(pb.Request(readdir=pb.ReadDir(ino=meta.root, attrs=True, limit=10)))
    reads = [listing, asyncio.ensure_future(log.size()), asyncio.ensure_future(log.file.read(0, 10))]
    await asyncio.wait(reads, timeout=10)
    answered = [read.done() for read in reads]
    monkeypatch.undo()
    async with serving(tmp_path / "home", volume=False, listen=log.source.listen, admin=log.source.admin):
        await storing
        await asyncio.wait(reads)
        await log.client.close()
    assert answered == [True] * 3
    assert reads[1].result() == 200


@pytest.mark.full
async def test_a_mirror_that_is_cut_off_knows_that_it_has_an_unanswered_append(
    log: Log, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    meta, lost = log.client.meta, list[pb.Response]()
    monkeypatch.setattr(ForwardedSession, "frame", lambda session, frame: lost.extend(frame.responses))
    storing = asyncio.ensure_future(store(log.file, 100, b"b" * 100))
    await until(lambda: any(response.attr for response in lost))
    await equal(log.source, log.mirror)
    reconnects = meta.connector.reconnects
    await log.source_running.aclose()
    await until(lambda: meta.connector.reconnects > reconnects and meta.connected)
    size = await log.size()
    monkeypatch.undo()
    async with serving(tmp_path / "home", volume=False, listen=log.source.listen, admin=log.source.admin):
        await storing
        await log.client.close()
    assert size == 200
