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
    """The next ones, as a mirror gets them."""
    found = []
    call = stub.Follow(changelog_pb2.FollowRequest(after=after, digest=digest))
    async with asyncio.timeout(DEADLINE_S):
        async for batch in call:
            raw = zlib.decompress(batch.records) if batch.deflated else batch.records
            assert len(raw) == batch.size
            got = changelog_pb2.Records.FromString(raw).records
            if got:
                assert (got[0].index, got[-1].index) == (batch.first, batch.last)
            found += got
            if len(found) >= count:
                break
    call.cancel()
    return found
