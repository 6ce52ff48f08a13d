"""The session of a worker that is killed when its block ends."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from keelfs.client.volume_url import VolumeUrl
from keelfs.fuseclient.takeover.client import WorkerSession
from keelfs.fuseclient.takeover.records import VolumeRecords, open_records
from tests.kit.servers.stream_peer import Harness


@contextlib.asynccontextmanager
async def worker(
    directory: Path, harness: Harness, *, continues: bool, is_on_trial: bool = True
) -> AsyncIterator[tuple[VolumeRecords, WorkerSession]]:
    records = open_records(directory, continues=continues)
    url = VolumeUrl.parse(f"keel://{harness.listen}/vol")
    session = WorkerSession(records.top, url, "mount", is_on_trial=continues and is_on_trial)
    with contextlib.closing(records.slots), pytest.MonkeyPatch.context() as killed:
        yield records.top, session
        killed.setattr(session.session, "end", lambda error, go_on: None)
        await asyncio.sleep(0)  # its stream starts
        killed.setattr(session.meta.receiver, "connected", False)  # so it does not detach
        killed.setattr(session.session, "may_block_others", False)  # nor try that on a new stream
        await session.meta.close()
