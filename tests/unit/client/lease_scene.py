"""Two mounts that take leases, without a kernel, on a real in-process server. Their files are addressed by path."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import threading
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from keelfs.base.clock import LoopClock
from keelfs.client.assembly import enable_set_aside
from keelfs.client.attr import Attr
from keelfs.client.blocks.settings import DataSettings
from keelfs.client.data.data_path import StoreDataPath
from keelfs.client.files.quota_reservation import QuotaReservation
from keelfs.client.files.set_aside import SetAsideList
from keelfs.client.filesystem import FileSystem
from keelfs.client.lease.packer import Packer
from keelfs.client.lease.router import Router
from keelfs.client.operations import FATTR_SIZE, AttrChanges, Caller
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.session.slice_service import MetaSliceService
from keelfs.client.volume_url import VolumeUrl
from keelfs.core import invariants, reads
from keelfs.metaserver.lease import held_changes
from keelfs.metaserver.lease.table import EVERYTHING
from keelfs.objects.codec import Codec
from keelfs.protos import admin_pb2, meta_pb2
from tests.kit.client.kernel_calls import answer, close, read, write
from tests.kit.client.local_mount import USER
from tests.kit.servers.stream_peer import Harness, serving
from tests.kit.stores.memory_store import MemoryStore
from tests.kit.waiting import until


class Store(MemoryStore):
    """A store whose uploads block until the event `open` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.open = threading.Event()
        self.open.set()

    def put(self, key: str, parts: Any) -> None:
        self.open.wait()
        super().put(key, parts)


class Mount:
    def __init__(self, meta: MetaClient, store: Store, codec: Codec | None = None, buffer_bytes: int = 300 << 20) -> None:
        settings = DataSettings("vol", inline_bytes=meta.settings.inline_bytes, buffer_bytes=buffer_bytes)
        if codec is not None:
            settings = replace(settings, uuid=meta.settings.uuid, codec=codec)
        reservation = QuotaReservation(meta)
        data = StoreDataPath(store, MetaSliceService(meta, reservation), settings)
        meta.router.pack_with(
            Packer(data.transfers.pack_uploader, meta.slice_ids, LoopClock(), settings), settings.buffer_bytes
        )
        self.meta, self.data = meta, data
        self.fs = FileSystem(meta, data, reservation=reservation)
        self.aside_files = enable_set_aside(meta, data, self.fs, SetAsideList("/mnt"))

    async def find(self, path: str) -> Attr | None:
        return await answer(self.fs.names.lookup(*await self.place(path), USER))

    async def ino(self, path: str) -> int:
        return (await self.find(path)).ino if path else self.fs.root

    async def place(self, path: str) -> tuple[int, bytes]:
        parent, _, name = path.rpartition("/")
        return await self.ino(parent), name.encode()

    async def holds(self, path: str) -> bool:
        return await self.ino(path) in self.meta.router.state.inodes

    async def mkdir(self, path: str) -> None:
        await answer(self.fs.names.mkdir(*await self.place(path), 0o755, 0, USER))

    async def write(self, path: str, data: bytes = b"", flags: int = os.O_TRUNC, who: Caller = USER) -> None:
        attr, opened = await answer(self.fs.io.create(*await self.place(path), 0o644, 0, os.O_WRONLY | flags, who))
        await write(self.fs, attr.ino, opened.fh, 0, data)
        await close(self.fs, attr.ino, opened.fh)

    async def read(self, path: str, pages: dict[int, bytes] | None = None) -> bytes | None:
        """Read a file. `pages` stands for the page cache, which answers instead if the open lets the kernel keep it."""
        attr = await self.find(path)
        if attr is None:
            return None
        opened = await answer(self.fs.io.open(attr.ino, os.O_RDONLY, USER))
        data = await read(self.fs, attr.ino, opened.fh, 0, 1 << 24)
        await close(self.fs, attr.ino, opened.fh)
        if pages is None:
            return data
        if not opened.keep_cache:
            pages.pop(attr.ino, None)
        return pages.setdefault(attr.ino, data)

    async def truncate(self, path: str, size: int) -> None:
        changes = AttrChanges(FATTR_SIZE, *[0] * 7)._replace(size=size)
        await answer(self.fs.attributes.setattr(await self.ino(path), changes, None, USER))

    async def rename(self, path: str, target: str, flags: int = 0) -> None:
        await answer(self.fs.names.rename(*await self.place(path), *await self.place(target), flags, USER))

    async def link(self, path: str, target: str) -> None:
        await answer(self.fs.names.link(await self.ino(path), *await self.place(target), USER))

    async def unlink(self, path: str) -> None:
        await answer(self.fs.names.unlink(*await self.place(path), USER))

    async def sync(self) -> None:
        await answer(self.meta.settled())

    async def take(self, path: str) -> None:
        """Change a directory until it is leased."""
        async with asyncio.timeout(60):
            while not await self.holds(path):
                await self.write(f"{path}/scratch")
                await self.unlink(f"{path}/scratch")


def renames_directories_locally(mount: Mount) -> None:
    """Make a mount put renames of directories into its journal, which the server must not rely on mounts to avoid."""
    router = mount.meta.router
    local_cost = router._local_cost
    router._local_cost = lambda kind, message, named, subdirectories: local_cost(
        kind, message, named, [] if kind == "rename" else subdirectories
    )


@dataclass
class Scene:
    harness: Harness
    store: Store
    one: Mount
    two: Mount

    def at_server(self, path: str) -> list[bytes]:
        """The names that the server has in a directory."""
        state = self.harness.server.store
        ino = reads.resolve(state, self.one.fs.root, path.encode()).ino
        return [entry[0] for entry in reads.readdir(state, ino, 0, 1 << 20).entries]

    @contextlib.asynccontextmanager
    async def away(self, *, can_send: bool = False) -> AsyncIterator[None]:
        """Cut off mount `one`: it receives nothing and cannot reconnect, but keeps its leases until its stream closes.

        With `can_send`, its own frames still reach the server.
        """
        meta, reachable = self.one.meta, asyncio.Event()
        search, reconnects = meta.dialer.search, meta.connector.reconnects

        async def search_later(*args: Any, **options: Any) -> Any:
            await reachable.wait()
            return await search(*args, **options)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(meta.dialer, "search", search_later)
            patch.setattr(meta.receiver, "frame", lambda frame: None)
            if not can_send:
                patch.setattr(meta.session, "next_frame", lambda due: None)
            try:
                yield
            finally:
                meta.connector.reconnect("the test is over")
                reachable.set()
        await until(lambda: meta.connector.reconnects > reconnects)

    @contextlib.asynccontextmanager
    async def unlogged(self, *, can_send: bool = False) -> AsyncIterator[None]:
        """Like `away`, but mount `one` still gets early replies. So its changes return, and the leader only holds them."""
        meta = self.one.meta
        async with self.away(can_send=can_send):
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(held_changes, "HOLD_S", 3600)
                patch.setattr(meta.receiver, "frame", lambda got: meta.router.early_reply(meta_pb2.ServerFrame(held=got.held)))
                yield

    async def fail_over(self) -> None:
        """Replace the leader, and wait until mount `two` is back. The changes that the leader has only held are lost there."""
        server, reconnects = self.harness.server, self.two.meta.connector.reconnects
        self.harness.fail_over()
        await until(lambda: self.two.meta.connector.reconnects > reconnects)
        await until(lambda: server.leader_state.leases.is_up_to_date(self.two.meta.session_id))

    def end_grace(self) -> None:
        """Make a new leader stop waiting for mount `one`, as it does after a lease period. The mount's claims remain."""
        self.harness.server.leader_state.leases._revoke(self.one.meta.session_id, EVERYTHING)

    async def expire_with_loss(self) -> None:
        """Let the session of mount `one` expire at a new leader, so that its `unlogged` changes will arrive late."""
        await self.fail_over()
        await self.expire()

    async def expire(self) -> None:
        """Let the session of mount `one` expire."""
        sessions = self.harness.server.leader_state.sessions
        session = sessions.get(self.one.meta.session_id)
        if session.stream is not None:
            session.stream.lease_ends_s = 0.0  # long ago
        await sessions.close(session, expired=True)

    async def limit(self, path: str, **limits: int) -> None:
        async with self.harness.admin_stub() as stub:
            account = admin_pb2.QuotaAccount(volume="vol", path=f"/{path}")
            await stub.SetQuota(admin_pb2.SetQuotaRequest(account=account, **limits))

    async def limit_owner(self, kind: int, number: int, **limits: int) -> None:
        async with self.harness.admin_stub() as stub:
            account = admin_pb2.QuotaAccount(volume="vol", kind=kind, number=number)
            await stub.SetQuota(admin_pb2.SetQuotaRequest(account=account, **limits))


@contextlib.asynccontextmanager
async def scene(
    home: Path, *, sets_aside: bool = False, watches_max: int = 100_000, buffer_bytes: int = 300 << 20, **settings: Any
) -> AsyncIterator[Scene]:
    """Provide a server with two mounts.

    On exit, check the invariants of the server's state and, unless `sets_aside`, that no change was set aside.
    """
    async with serving(home, volume=False, watches_per_stream=watches_max) as harness:
        await harness.make_volume(**settings)
        url, store = VolumeUrl.parse(f"keel://{harness.listen}/vol"), Store()
        mounts = [
            Mount(await MetaClient.connect(url, name, router=Router), store, None, buffer_bytes) for name in ("one", "two")
        ]
        try:
            yield Scene(harness, store, *mounts)
        finally:
            store.open.set()
            for mount in mounts:
                await mount.fs.close()
                await mount.meta.close()
        assert sets_aside or not any(mount.meta.router.journal.losses.replays for mount in mounts)
        assert not list(invariants.check(harness.server.store))


async def change_and_check(both: Scene, rng: random.Random, worker: int, steps: int) -> None:
    """Make random changes on either mount, and check each on a random mount. Workers share directories, but not names."""
    paths = [f"{directory}/{worker}{name}" for directory in ("", "a", "a/b", "c") for name in "xy"]
    files: dict[str, bytearray] = {}
    pages: dict[Mount, dict[int, bytes]] = {both.one: {}, both.two: {}}
    mount = both.one
    for step in range(steps):
        if rng.random() < 0.15:
            mount = rng.choice((both.one, both.two))
        (path, target), kind = rng.sample(paths, 2), rng.randrange(7)
        data = rng.randbytes(rng.choice((0, 10, 5000, 70_000)))
        if path not in files or kind == 0:
            await mount.write(path, data)
            files.setdefault(path, bytearray())[:] = data
            pages[mount].pop(await mount.ino(path), None)
        elif kind == 1:
            await mount.write(path, data, os.O_APPEND)
            files[path] += data
            pages[mount].pop(await mount.ino(path), None)
        elif kind == 2 and files.get(target) is not files[path]:
            await mount.rename(path, target)
            files[target] = files.pop(path)
        elif kind == 3 and target not in files:
            await mount.link(path, target)
            files[target] = files[path]
        elif kind == 4:
            await mount.unlink(path)
            del files[path]
        elif kind == 5:
            await rng.choice((both.one, both.two)).truncate(path, len(files[path]))  # the kernel keeps its pages
        observer = mount if rng.random() < 0.7 else rng.choice((both.one, both.two))
        for name in (path, target):
            attr = await observer.find(name)
            assert (attr and attr.fields.size) == (len(files[name]) if name in files else None), (worker, step, kind, name)
            assert await observer.read(name, pages[observer]) == files.get(name), (worker, step, kind, name)
