"""Clients that run during a move to another store. tests/integration/test_volume_move.py has real mounts."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import Any

import pytest

from keelfs.admin.stores.moving import move
from keelfs.admin.volume import compaction
from keelfs.client.session.tls import Access
from keelfs.client.volume_url import VolumeUrl
from keelfs.gateway.tree import Tree
from keelfs.gateway.webdav.changes import always
from tests.local_volume import local_volume


async def test_a_compaction_and_a_writer_that_outlast_a_move_go_on_in_the_new_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def write_three_slices(name: bytes) -> None:
        with await tree.unnamed(top) as file:
            for _ in range(3):
                await file.append(os.urandom(10_000))
                await file.sync()
            await tree.publish(file, top, name, always)

    async def move_first(*arguments: Any) -> compaction.Report:
        await asyncio.to_thread(move, volume.admin, "vol", f"file://{tmp_path}/new", print, settle_s=0)
        return await run(*arguments)

    def has_object(store: str, size: int) -> bool:
        return any((tmp_path / store).rglob(f"*_{size}"))

    run = compaction.Compaction.run
    monkeypatch.setattr(compaction.Compaction, "run", move_first)
    async with local_volume(tmp_path) as volume:
        tree = Tree(await volume.client())
        top = await tree.find(())
        await write_three_slices(b"before")
        await compaction.compact(compaction.Start(VolumeUrl.parse(volume.url), 0, b"/"), Access(None, True))
        assert (has_object("objects", 30_000), has_object("new", 30_000)) == (False, True)
        await write_three_slices(b"after")
