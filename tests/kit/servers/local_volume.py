"""A volume with a file store, whose server and clients run in the test's process."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass
from pathlib import Path

from keelfs.admin.stores.store_owner import take_ownership_at
from keelfs.api.client import Client
from keelfs.api.options import config_of
from keelfs.rpc.admin_client import AdminClient
from tests.kit.servers.stream_peer import serving


@dataclass(frozen=True, slots=True)
class LocalVolume:
    """A running volume. The calls of `admin` block, so run them in a thread."""

    url: str
    admin: AdminClient
    stack: AsyncExitStack

    async def client(self) -> Client:
        client = await Client.start(await asyncio.to_thread(config_of, self.url, {"insecure": True, "cache_size": 0}))
        self.stack.push_async_callback(client.close)
        return client


@asynccontextmanager
async def local_volume(directory: Path) -> AsyncIterator[LocalVolume]:
    """Run a server with the volume `vol`, whose store is `directory`/objects."""
    (directory / "objects").mkdir()
    async with serving(directory / "server", volume=False) as server, AsyncExitStack() as stack:
        admin = stack.enter_context(closing(AdminClient(server.admin, insecure=True)))
        await asyncio.to_thread(take_ownership_at, admin, await server.make_volume(store=f"file://{directory}/objects"))
        yield LocalVolume(f"keel://{server.listen}/vol", admin, stack)
