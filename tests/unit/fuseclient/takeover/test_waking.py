"""A worker dies while it wakes an expired session. Its successor finds the session open, but must still learn of the expiry."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from keelfs.client.files.locks import Key
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.attr_layout import VERSION_SHIFT
from tests.kit.servers.mirrored import create_mirror_data, promote
from tests.kit.servers.stream_peer import serving
from tests.kit.waiting import until
from tests.unit.fuseclient.takeover.killed_worker import worker

INO, SEEN = 7, 2


@pytest.mark.parametrize("has_answer", [False, True])
async def test_a_crash_while_waking_a_session_does_not_hide_its_expiry(tmp_path: Path, has_answer: bool) -> None:
    async with serving(tmp_path / "server") as harness:
        sessions = harness.server.leader_state.sessions
        async with worker(tmp_path, harness, continues=False) as (records, first):
            await first.attach()
            await first.meta.read(pb.Request(getattr=pb.GetAttr(ino=first.meta.root)))
            records.opened(INO, 0x102, 0)
            records.locking(Key(INO, 0, 1), 0x102)
            records.writes.version_of = lambda ino: SEEN << VERSION_SHIFT
            records.writes.file(INO).wrote(0, memoryview(b"unsaved"), 0, append=False, kill_priv=False)
        await sessions.close(sessions.get(first.session.id), expired=True)

        async with worker(tmp_path, harness, continues=True) as (_, second):
            if has_answer:
                await second.attach()
            else:
                search, connections = second.meta.dialer.search, []

                async def unanswered(**options: Any) -> None:
                    connections.append(await search(**options))
                    await asyncio.Event().wait()

                second.meta.dialer.search = unanswered
                attaching = asyncio.create_task(second.attach())
                await until(lambda: connections, "the session to wake")
                attaching.cancel()
                connections[0].stream.abort()

        async with worker(tmp_path, harness, continues=True) as (records, third):
            await third.attach()
            assert (third.session.id, records.locks, records.handles) == (first.session.id, {}, {})
            commit = pb.Request(commit_slices=pb.CommitSlices(ino=INO))
            await asyncio.gather(third.meta.change(commit), return_exceptions=True)
            assert commit.seen == SEEN


async def test_a_successor_drops_the_write_handles_of_a_session_that_lost_changes(tmp_path: Path) -> None:
    reading, writing = 0x100, 0x202
    async with serving(tmp_path / "server") as source, worker(tmp_path, source, continues=False) as (records, first):
        await first.attach()
        create_mirror_data(source, tmp_path / "mirror")
        await first.meta.change(pb.Request(mkdir=pb.MkDir(parent=first.meta.root, name=b"lost")))
        records.opened(INO, reading, 0)
        records.opened(INO, writing, 0)
    async with serving(tmp_path / "mirror", volume=False) as mirror:
        await promote(mirror, force=True)
        async with worker(tmp_path, mirror, continues=True, is_on_trial=False) as (records, second):
            await second.attach()
            assert second.session.id != first.session.id
            assert list(records.handles) == [reading]
