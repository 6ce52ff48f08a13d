"""Clients and file handles of the Python API, for a server in this process."""

from __future__ import annotations

import asyncio
import os
from contextlib import AsyncExitStack
from typing import Any

from keelfs.api.client import Client
from keelfs.api.file_handle import FileHandle
from keelfs.api.options import config_of
from keelfs.client.operations import Caller
from tests.kit.servers.stream_peer import Harness

ROOT = Caller(0, 0, 0)


async def connect(site: Harness, stack: AsyncExitStack) -> Client:
    config = await asyncio.to_thread(config_of, f"keel://{site.listen}/vol", {"insecure": True, "cache_size": 0})
    stack.push_async_callback((client := await Client.start(config)).close)
    return client


async def open_file(client: Client, name: bytes, flags: int = os.O_RDWR) -> FileHandle:
    attr, open_reply = await client.files.io.create(client.files.root, name, 0o644, 0, flags, ROOT)
    return FileHandle(client.files, attr.ino, open_reply.fh)


async def store(file: FileHandle, offset: int, data: bytes) -> None:
    await file.write(offset, data)
    await file.fsync()


def delay_return(client: Client) -> asyncio.Event:
    """Keep the client from reconnecting until the returned event is set."""
    may_return, search = asyncio.Event(), client.meta.dialer.search

    async def delayed_search(**options: Any) -> Any:
        await may_return.wait()
        return await search(**options)

    client.meta.dialer.search = delayed_search
    return may_return
