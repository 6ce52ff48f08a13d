"""Reads the changelog as a mirror does."""

from __future__ import annotations

import asyncio
import contextlib
import zlib

from keelfs.protos import changelog_pb2, changelog_pb2_grpc
from tests.kit.servers.stream_peer import channel

DEADLINE_S = 30.0


@contextlib.asynccontextmanager
async def feed(harness):
    async with channel(harness.admin, harness.credentials, [("grpc.max_receive_message_length", -1)]) as opened:
        yield changelog_pb2_grpc.ChangelogStub(opened)


async def records(stub, count, after=0, digest=b""):
    """Return at least `count` records after the index `after`, as a mirror receives them."""
    received = []
    call = stub.Follow(changelog_pb2.FollowRequest(after=after, digest=digest))
    async with asyncio.timeout(DEADLINE_S):
        async for batch in call:
            raw = zlib.decompress(batch.records) if batch.deflated else batch.records
            assert len(raw) == batch.size
            batch_records = changelog_pb2.Records.FromString(raw).records
            if batch_records:
                assert (batch_records[0].index, batch_records[-1].index) == (batch.first, batch.last)
            received += batch_records
            if len(received) >= count:
                break
    call.cancel()
    return received
