"""A client of the public Meta service, made of its generated code alone."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import grpc
import pytest

from keelfs.protos import meta_service_pb2 as api
from keelfs.protos import meta_service_pb2_grpc
from tests.kit.servers.stream_peer import DEADLINE_S, Harness, channel


class MetaCalls:
    """Has a method for each call, which takes the request's path and its other fields: `meta.MkDir("/a", mode="700")`."""

    def __init__(self, grpc_channel: grpc.aio.Channel, token: str) -> None:
        self._stub = meta_service_pb2_grpc.MetaStub(grpc_channel)
        self._metadata = [("authorization", f"Bearer {token}")] if token else []

    def __getattr__(self, method: str) -> Callable[..., Any]:
        def call(path: str = "", volume: str = "vol", timeout: float = DEADLINE_S, **fields: Any) -> Any:
            request = getattr(api, f"{method}Request")(volume=volume, path=path, **fields)
            return getattr(self._stub, method)(request, metadata=self._metadata, timeout=timeout)

        return call

    def batch(self, *requests: dict[str, Any], volume: str = "vol", timeout: float = DEADLINE_S) -> Any:
        """Start a call of Batch. A request looks like `{"mk_dir": {"path": "/a"}}`."""
        return self._stub.Batch(api.BatchRequest(volume=volume, requests=requests), metadata=self._metadata, timeout=timeout)

    async def errnos(self, *requests: dict[str, Any], volume: str = "vol") -> list[int]:
        """Send a batch, and return the errno of each request, which is 0 for a success."""
        return [response.error.error_number for response in (await self.batch(*requests, volume=volume)).responses]

    async def inode(self, path: str) -> int:
        return int((await self.Lookup(path)).attributes.inode)

    async def names(self, path: str = "/") -> list[str]:
        return sorted(entry.name for entry in (await self.ReadDir(path)).entries)


@asynccontextmanager
async def meta_calls(harness: Harness, token: str = "") -> AsyncIterator[MetaCalls]:
    async with channel(harness.admin, harness.credentials) as grpc_channel:
        yield MetaCalls(grpc_channel, token)


async def refused(call: Awaitable[Any], number: int, reason: str = "") -> grpc.aio.AioRpcError:
    """Assert that a call fails with this errno and, if one is given, this reason."""
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    trailers = dict(tuple(caught.value.trailing_metadata()))
    assert trailers.get("keelfs-errno") == str(number), caught.value
    assert reason in ("", trailers["keelfs-reason"]), caught.value
    return caught.value
